// BullMQ, unchanged, on a cluster: `node bullmq.mjs PORT PORT PORT`. Queue and workers take each node for a Redis of its own.
// The third node is killed while they work, and comes back: every job is done at least once.

import assert from 'node:assert/strict'
import { check, library, tell, until } from './checks.mjs'

const ports = process.argv.slice(2).map(Number)
const { Queue, QueueEvents, FlowProducer, Worker } = library('bullmq')
const JOBS = 200

const at = (port) => ({ connection: { host: '127.0.0.1', port, maxRetriesPerRequest: null } })
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms))

/** Does it again while the answer is that nothing was done: on a busy machine a replica may be too late. */
async function insist(work) {
  for (;;) {
    try {
      return await work()
    } catch (error) {
      if (!error.message.startsWith('NOREPLICAS')) throw error
      await sleep(50)
    }
  }
}

/** Something that is closed at the end; what it tells of lost connections is what it is here for. */
const open = []
function opened(thing) {
  thing.on('error', () => {})
  open.push(thing)
  return thing
}

await check('priorities, delays and results', async () => {
  const queue = opened(new Queue('letters', at(ports[0])))
  const order = []
  await insist(() => queue.add('late', {}, { delay: 300, priority: 9 }))
  await insist(() => queue.addBulk([5, 1, 3].map((priority) => ({ name: String(priority), data: {}, opts: { priority } }))))
  opened(new Worker('letters', async (job) => order.push(job.name), at(ports[1])))
  await until(() => order.length === 4)
  assert.deepEqual(order, ['1', '3', '5', 'late'])
})

await check('a parent waits for its children on other nodes', async () => {
  const events = opened(new QueueEvents('book', at(ports[2])))
  await events.waitUntilReady()
  opened(new Worker('pages', async (job) => job.data.page * 2, at(ports[0])))
  opened(new Worker('book', async (job) => Object.values(await job.getChildrenValues()).sort(), at(ports[1])))
  const flow = opened(new FlowProducer(at(ports[0])))
  const children = [1, 2, 3].map((page) => ({ name: 'page', queueName: 'pages', data: { page } }))
  const { job } = await insist(() => flow.add({ name: 'book', queueName: 'book', data: {}, children }))
  assert.deepEqual(await job.waitUntilFinished(events, 30_000), [2, 4, 6])
})

await check('a queue finds its workers on all nodes', async () => {
  const queue = opened(new Queue('staff', at(ports[0])))
  const workers = [0, 1, 2, 2].map((node) => opened(new Worker('staff', async () => {}, at(ports[node]))))
  await Promise.all(workers.map((worker) => worker.waitUntilReady()))
  await until(async () => (await queue.getWorkers()).length === workers.length)
})

await check('what fails is tried again', async () => {
  const queue = opened(new Queue('hard', at(ports[0])))
  let tries = 0
  const work = async () => {
    if (++tries < 3) throw new Error('not yet')
  }
  opened(new Worker('hard', work, at(ports[2])))
  const job = await insist(() => queue.add('once', {}, { attempts: 5, backoff: 20 }))
  await until(async () => (await insist(() => job.getState())) === 'completed')
  assert.equal(tries, 3)
})

await check('every job is done, also while a node dies', async () => {
  const queue = opened(new Queue('work', at(ports[0])))
  const done = new Map()
  const work = async (job) => {
    await sleep(5)
    done.set(job.data.number, (done.get(job.data.number) ?? 0) + 1)
  }
  // Jobs of a worker that is not heard of are given to others.
  const options = (port) => ({ ...at(port), concurrency: 5, lockDuration: 3000, stalledInterval: 1000, maxStalledCount: 10 })
  await insist(() => queue.addBulk([...Array(JOBS / 2).keys()].map((number) => ({ name: 'job', data: { number } }))))
  ports.forEach((port) => opened(new Worker('work', work, options(port))))
  const death = (async () => {
    await tell('kill', ports[2])
    await sleep(2000)
    await tell('start', ports[2])
  })()
  for (let number = JOBS / 2; number < JOBS; number++) {
    // A producer that is not told that its job was taken adds it again: with its own id it is taken once.
    for (let added = false; !added; ) {
      added = await queue.add('job', { number }, { jobId: `job-${number}` }).then(() => true, () => sleep(50))
    }
  }
  await death
  await until(() => done.size === JOBS).catch(async (error) => {
    throw new Error(`${done.size} of ${JOBS} are done; ${JSON.stringify(await queue.getJobCounts())}: ${error.message}`)
  })
  await until(async () => (await insist(() => queue.getJobCountByTypes('completed', 'failed'))) >= JOBS)
  const runs = [...done.values()].reduce((sum, times) => sum + times, 0)
  console.log(`${runs} runs of ${JOBS} jobs`)
})

await check('no job is lost, also when the node is killed that they are added through', async () => {
  const queue = opened(new Queue('own', at(ports[2])))
  const given = []
  let killing = true
  const giving = [...Array(4).keys()].map(async (who) => {
    for (let number = 0; killing; number++) {
      // Who gives a job again that was taken by half is told that it is there.
      const jobId = `${who}-${number}`
      while (!(await queue.add('job', {}, { jobId }).then(() => true, () => sleep(50))));
      given.push(jobId)
    }
  })
  for (let round = 0; round < 4; round++) {
    await sleep(700)
    await tell('kill', ports[2])
    await tell('start', ports[2])
  }
  killing = false
  await Promise.all(giving)
  const looking = opened(new Queue('own', at(ports[0])))
  const missing = async () => {
    const waiting = new Set((await insist(() => looking.getWaiting())).map((job) => job.id))
    return given.filter((id) => !waiting.has(id))
  }
  await until(async () => (await missing()).length === 0).catch(async () => assert.deepEqual(await missing(), []))
  console.log(`${given.length} jobs, none lost`)
})

await Promise.race([Promise.allSettled(open.reverse().map((thing) => thing.close())), sleep(5000)])
process.exit(0)
