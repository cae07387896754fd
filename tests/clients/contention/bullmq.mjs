// BullMQ: a queue for each of its promises.

import { addresses, library, main, until } from './program.mjs'

const { FlowProducer, Queue, Worker } = library('bullmq')
const UNFINISHED = ['waiting', 'active', 'delayed', 'waiting-children']
const PLANNED = 'this attempt fails on purpose'

const queueName = (program) => program.name.replace('bullmq-', '')
const open = (program, connection) => program.watched(new Queue(queueName(program), { connection }))
const queues = (program) => addresses.slice(0, 3).map((address) => open(program, address))

function startWorkers(program, work = () => {}, options = {}) {
  const run = async (job) => {
    program.say('ran', job.data.id)
    return work(job)
  }
  for (const connection of addresses) {
    const worker = program.watched(new Worker(queueName(program), run, { connection, ...options }))
    worker.on('failed', (_, error) => error.message === PLANNED || program.error(error))
    worker.on('stalled', (id) => program.say('broken', `job ${id} stalled, though no worker died`))
  }
}

function add(program, producers, optionsOf = () => ({})) {
  return program.produce(producers, async (id, queue) => {
    const options = optionsOf(id)
    await queue.add('job', { id }, options)
    program.given(id, options.attempts)
  })
}

async function finish(program, queue, jobs = program.jobs) {
  await until(async () => (await queue.getJobCountByTypes(...UNFINISHED)) === 0)
  program.expect('completed jobs', await queue.getCompletedCount(), jobs)
  program.expect('failed jobs', await queue.getFailedCount(), 0)
}

async function delays(program) {
  const producers = queues(program)
  startWorkers(program)
  await add(program, producers, (id) => ({ delay: 10 + (id % 5) * 10 }))
  await finish(program, producers[0])
}

async function retries(program) {
  const producers = queues(program)
  startWorkers(program, (job) => {
    if (job.attemptsMade + 1 < job.opts.attempts) throw new Error(PLANNED)
  })
  // With a backoff a job returns through the delayed set, without one directly.
  await add(program, producers, (id) => (id % 4 ? { attempts: 2, backoff: 10 } : { attempts: 3 }))
  await finish(program, producers[0])
}

async function oneId(program) {
  const producers = queues(program)
  startWorkers(program)
  await program.produce([producers], async (id, rivals) => {
    await Promise.all(rivals.map((queue) => queue.add('job', { id }, { jobId: `order-${id}` })))
    program.given(id)
  })
  await finish(program, producers[0])
}

async function flows(program) {
  const producers = addresses.slice(0, 2).map((connection) => program.watched(new FlowProducer({ connection })))
  const childrenOf = (id) => ['a', 'b', 'c'].map((part) => `${id}${part}`)
  const node = (name, id) => ({ name, queueName: queueName(program), data: { id } })
  startWorkers(program, async (job) => {
    if (job.name === 'parent') {
      const results = Object.values(await job.getChildrenValues()).sort()
      program.expect('results that a parent found', results.join(), childrenOf(job.data.id).join())
    }
    return job.data.id
  })
  await program.produce(producers, async (id, producer) => {
    await producer.add({ ...node('parent', id), children: childrenOf(id).map((child) => node('child', child)) })
    for (const job of [id, ...childrenOf(id)]) program.given(job)
  })
  await finish(program, open(program, addresses[0]), program.jobs * 4)
}

async function concurrency(program) {
  const producers = queues(program)
  await producers[0].setGlobalConcurrency(1)
  startWorkers(program, () => program.hold('the queue', 1))
  await add(program, producers)
  await finish(program, producers[0])
}

// The program ends each window of the limiter itself, so that the verdict depends on no clock. Workers would notice that only
// after 30 s, hence `maximumRateLimitDelay`.
async function limiter(program) {
  const producers = queues(program)
  const [queue] = producers
  const max = 3
  let runs = 0
  startWorkers(program, () => runs++, { limiter: { max, duration: 86_400_000 }, maximumRateLimitDelay: 50 })
  const endWindows = async () => {
    for (let before = 0; before < program.jobs; ) {
      const allowed = Math.min(max, program.jobs - before)
      await until(async () => runs - before >= allowed && (await queue.getActiveCount()) === 0)
      program.expect('jobs in one window', runs - before, allowed)
      before = runs
      await queue.removeRateLimitKey()
    }
  }
  await Promise.all([add(program, producers), endWindows()])
  await finish(program, queue)
}

async function list(program) {
  const queue = open(program, addresses[0])
  for (const job of await queue.getJobs(UNFINISHED)) program.say('kept', job.data.id)
  for (const job of await queue.getCompleted()) program.say('finished', job.data.id)
}

await main({
  'bullmq-delays': delays,
  'bullmq-retries': retries,
  'bullmq-one-id': oneId,
  'bullmq-flows': flows,
  'bullmq-concurrency': concurrency,
  'bullmq-limiter': limiter,
}, list)
