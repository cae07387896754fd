// A BullMQ queue and its workers for sites.py, which know the Sentinels of both sites: `node sites.mjs PORT...`.
// For `pause` on its standard input it prints the longest time without a finished job since it was last asked, in ms.
// For `end` it stops adding jobs, waits for the rest, and prints how many were added, lost and repeated.

import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { library, until } from './checks.mjs'

const { Queue, Worker } = library('bullmq')
const sentinels = process.argv.slice(2).map((port) => ({ host: '127.0.0.1', port: Number(port) }))
const quiet = (thing) => thing.on('error', () => {})
const connection = quiet(new (library('ioredis').Redis)({ name: 'mymaster', sentinels, maxRetriesPerRequest: null }))
const [queue, runs] = [quiet(new Queue('jobs', { connection })), new Map()]
let [added, isOver, last, longest] = [0, false, performance.now(), 0]

// A job whose delivery was lost with a killed node returns after these times, which are 30 s each by default.
const options = { connection, concurrency: 4, lockDuration: 10_000, stalledInterval: 2000, maxStalledCount: 20 }
const worker = quiet(new Worker('jobs', async (job) => void runs.set(job.id, (runs.get(job.id) ?? 0) + 1), options))
worker.on('completed', () => ([last, longest] = [performance.now(), Math.max(longest, performance.now() - last)]))

const adding = (async () => {
  // Adding a job again under its id has no effect.
  while (!isOver) await queue.add('job', {}, { jobId: `job-${added}` }).then(() => added++, () => {}).then(() => sleep(10))
})()

for await (const line of createInterface({ input: process.stdin })) {
  if (line === 'end') break
  const asked = performance.now()
  await until(() => last > asked)
  console.log(Math.round(longest))
  longest = 0
}
isOver = true
await adding
await until(async () => (await queue.getJobCountByTypes('waiting', 'active').catch(() => 1)) === 0)
const counts = Array.from({ length: added }, (_, number) => runs.get(`job-${number}`) ?? 0)
console.log(added, counts.filter((it) => it === 0).length, counts.filter((it) => it > 1).length)
process.exit()
