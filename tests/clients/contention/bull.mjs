// Bull, whose workers wait in BRPOPLPUSH: plain, delayed and retried jobs, and one id from several producers.

import { addresses, library, main, until } from './program.mjs'

const Queue = library('bull')
const UNFINISHED = ['waiting', 'active', 'delayed']
const PLANNED = 'this attempt fails on purpose'

const open = (program, redis) => program.watched(new Queue('mail', { redis }))

async function bull(program) {
  for (const address of addresses) {
    const worker = open(program, address)
    worker.on('failed', (_, error) => error.message === PLANNED || program.error(error))
    worker.on('stalled', (job) => program.say('broken', `job ${job?.id} stalled, though no worker died`))
    worker.process(async (job) => {
      program.say('ran', job.data.id)
      if (job.attemptsMade + 1 < job.opts.attempts) throw new Error(PLANNED)
    }).catch(program.error)
  }
  const producers = addresses.slice(0, 3).map((address) => open(program, address))
  await program.produce(producers, async (id, producer) => {
    const options = [{}, { delay: 20 }, { attempts: 2 }, { jobId: `order-${id}` }][id % 4]
    await Promise.all((options.jobId ? producers : [producer]).map((queue) => queue.add({ id }, options)))
    program.given(id, options.attempts)
  })
  const [queue] = producers
  await until(async () => (await queue.getJobCountByTypes(UNFINISHED)) === 0)
  program.expect('completed jobs', await queue.getCompletedCount(), program.jobs)
  program.expect('failed jobs', await queue.getFailedCount(), 0)
}

async function list(program) {
  const queue = open(program, addresses[0])
  for (const job of await queue.getJobs(UNFINISHED)) program.say('kept', job.data.id)
  for (const job of await queue.getCompleted()) program.say('finished', job.data.id)
}

await main({ bull }, list)
