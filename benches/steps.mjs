// The queues of steps.py: `node steps.mjs bullmq|bull|bee-queue PREFIX SECONDS PORT...` prints jobs per second, and the numbers of errors and of jobs.
// JOBS_BEFORE in the environment has it complete so many jobs first. CONCURRENCY is that of each of the three workers.

import { createRequire } from 'node:module'
import path from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'

const [name, prefix, seconds, ...ports] = process.argv.slice(2)
const library = createRequire(path.join(process.env.NODE_MODULES, 'package.json'))(name)
const addresses = [0, 1, 2].map((at) => ({ host: '127.0.0.1', port: Number(ports[at % ports.length]) }))
const CONCURRENCY = Number(process.env.CONCURRENCY ?? 4)
// Each completed job is replaced by a new one, so the rate includes adding, and producers cannot starve the workers.
const BACKLOG = 4 * CONCURRENCY
const WARM_UP = 1000
const options = { removeOnComplete: true }

function bullmq(connection) {
  const queue = new library.Queue('work', { connection, prefix }).on('error', fail)
  const worker = new library.Worker('work', async () => {}, { connection, prefix, concurrency: CONCURRENCY })
  return { worker, add: () => queue.add('job', {}, options) }
}

function bull(redis) {
  const worker = new library('work', { redis, prefix })
  worker.process(CONCURRENCY, async () => {}).catch(fail)
  return { worker, add: () => worker.add({}, options) }
}

function bee(redis) {
  const worker = new library('work', { redis, prefix, removeOnSuccess: true })
  worker.process(CONCURRENCY, async () => {})
  worker.on('succeeded', () => worker.emit('completed'))
  return { worker, add: () => worker.createJob({}).save() }
}

let completed = 0
let errors = 0
function fail() {
  errors++
}

for (const { worker, add } of addresses.map({ bullmq, bull, 'bee-queue': bee }[name])) {
  worker.on('error', fail).on('failed', fail).on('completed', () => {
    completed++
    add().catch(fail)
  })
  await Promise.all(Array.from({ length: BACKLOG }, add))
}
do await sleep(WARM_UP)
while (completed < Number(process.env.JOBS_BEFORE ?? 0) && errors === 0)
const [before, began] = [completed, performance.now()]
await sleep(seconds * 1000)
console.log(((completed - before) * 1000) / (performance.now() - began), errors, completed)
process.exit(0)
