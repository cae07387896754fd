// redlock and bottleneck. A job is one turn at what they guard.

import { addresses, library, main, until } from './program.mjs'

const Redis = library('ioredis')
const Redlock = library('redlock')
const Bottleneck = library('bottleneck')
// No lock expires, so a slow machine is no excuse for a second holder.
const DAY = 86_400_000

async function redlock(program) {
  const accounts = [0, 1, 2].map((number) => `locks:account:${number}`)
  const clients = addresses.map((address) => program.watched(new Redis(address)))
  // With the default of ten retries 200 ms apart, clients would seldom meet, and some would give up on Redis too.
  const retries = { retryCount: -1, retryDelay: 10, retryJitter: 5 }
  const lockers = clients.map((client) => new Redlock([client], retries).on('clientError', program.error))
  await program.produce(lockers, async (id, locker) => {
    const pair = [accounts[id % 3], accounts[(id + 1) % 3]]
    program.given(id)
    const lock = await locker.lock(pair, DAY)
    program.say('ran', id)
    await Promise.all(pair.map((account) => program.hold(account, 1)))
    await lock.unlock()
  })
  program.expect('locks left', await clients[0].exists(accounts), 0)
}

async function bottleneck(program) {
  const spare = 10
  // It drops a client that a slow machine delays for a second, and with the errors of Redis 7 that one never registers again.
  const clientTimeout = 2 * Date.now()
  const options = { id: 'api', datastore: 'ioredis', Redis, maxConcurrent: 2, clientTimeout, reservoir: program.jobs + spare }
  const limiters = addresses.map((clientOptions) => program.watched(new Bottleneck({ ...options, clientOptions })))
  await Promise.all(limiters.map((limiter) => limiter.ready()))
  await program.produce(limiters, (id, limiter) => {
    program.given(id)
    return limiter.schedule(() => {
      program.say('ran', id)
      return program.hold('the limiter', options.maxConcurrent)
    })
  })
  const [limiter] = limiters
  await until(async () => (await limiter.running()) <= 0)
  program.expect('running jobs', await limiter.running(), 0)
  program.expect('jobs counted as done', await limiter.done(), program.jobs)
  program.expect('the reservoir', await limiter.currentReservoir(), spare)
}

await main({ redlock, bottleneck })
