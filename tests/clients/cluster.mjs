// ioredis, iovalkey and node-redis in cluster mode: `node cluster.mjs MODULE PORT ...`; the ports of the cluster face are
// in CLUSTER_PORTS. A node is killed and comes back while a client writes: what it sees of that is counted.

import assert from 'node:assert/strict'
import { check, library, tell, until } from './checks.mjs'

const [module, ...ports] = process.argv.slice(2)
const faces = process.env.CLUSTER_PORTS.split(' ').map(Number)
const addresses = faces.map((port) => ({ host: '127.0.0.1', port }))

const WRITERS = 10
// Of each writer, and what they say. node-redis tells of the one command that was on its way to the node that died, directly
// or through another one, or that it has given up itself; whatever waits in the client goes to others.
const [MOST_ERRORS, TOLD] = module === 'redis' ? [1, /Socket closed unexpectedly|ECONNRESET|UNKNOWN|Disconnects client/] : [0, /^/]
// Milliseconds after which a write has got stuck: less than clients take to notice by themselves that a node is gone. None was
// seen to take more than a tenth of it.
const STUCK = 4_000
// Linux closes the connections of a killed process before its listener. If node-redis connects in between, it loses one more
// command of each writer, as it does with Redis.
let killedPort

/** The same few words for both families of libraries. */
async function connect() {
  const loaded = library(module)
  if (module === 'redis') {
    const client = loaded.createCluster({ rootNodes: addresses.map(({ host, port }) => ({ url: `redis://${host}:${port}` })) })
    client.on('error', () => {})
    await client.connect()
    return {
      onConnectToKilled: (count) => client.on('node-connect', ({ port }) => port === killedPort && count()),
      get: (key) => client.get(key),
      set: (key, value) => client.set(key, String(value)),
      incr: (key) => client.incr(key),
      mget: (keys) => client.mGet(keys),
      mset: (pairs) => client.mSet(Object.entries(pairs).map(([key, value]) => [key, String(value)])),
      transaction: (key) => client.multi().incr(key).get(key).exec(),
      masters: async () => client.masters.map((master) => master.port),
      each: (body) => Promise.all(client.masters.map(async (master) => body(await client.nodeClient(master)))),
      listen: async (channel, heard) => client.subscribe(channel, heard),
      publish: (channel, message) => client.publish(channel, message),
      close: () => client.destroy(),
    }
  }
  const client = new (loaded.Cluster ?? loaded.default.Cluster)(addresses)
  client.on('error', () => {})
  await until(() => client.status === 'ready')
  return {
    get: (key) => client.get(key),
    set: (key, value) => client.set(key, value),
    incr: (key) => client.incr(key),
    mget: (keys) => client.mget(keys),
    mset: (pairs) => client.mset(pairs),
    transaction: async (key) => (await client.multi().incr(key).get(key).exec()).map(([, value]) => value),
    masters: async () => client.nodes('master').map((node) => node.options.port),
    each: (body) => Promise.all(client.nodes('master').map(body)),
    listen: async (channel, heard) => {
      client.on('message', (_, message) => heard(message))
      await client.subscribe(channel)
    },
    publish: (channel, message) => client.publish(channel, message),
    close: () => client.disconnect(),
  }
}

/** Somebody who takes the cluster for a single Redis. */
async function connectPlainly(port) {
  const loaded = library(module)
  if (module !== 'redis') return new (loaded.default ?? loaded)(port)
  const client = loaded.createClient({ url: `redis://127.0.0.1:${port}` })
  client.on('error', () => {})
  return client.connect()
}

const client = await connect()
const dbsize = (node) => (node.dbSize ? node.dbSize() : node.dbsize())
const flush = (node) => (node.flushAll ? node.flushAll() : node.flushall())

/** A client hears of a node that is new, or back, when another one sends it there: with a command that comes alone. */
async function untilAllAreKnown() {
  await until(async () => {
    for (let n = 0; n < 100; n++) await client.incr(`counter:${n}`)
    return (await client.masters()).length === faces.length
  })
}

await check('every node answers for its slots', async () => {
  await untilAllAreKnown()
  await client.each(flush)
  assert.deepEqual((await client.masters()).map(Number).sort(), [...faces].sort())
  await Promise.all([...Array(300).keys()].map((n) => client.set(`key:${n}`, n)))
  for (let n = 0; n < 300; n++) assert.equal(await client.get(`key:${n}`), String(n))
  const sizes = await client.each(dbsize)
  assert.equal(sizes.reduce((sum, size) => sum + Number(size), 0), 300)
  assert.ok(sizes.every((size) => size > 0))
})

await check('keys of one slot go together', async () => {
  await client.mset({ '{t}a': 1, '{t}b': 2 })
  assert.deepEqual(await client.mget(['{t}a', '{t}b']), ['1', '2'])
})

await check('a transaction of one slot', async () => {
  await client.set('{t}n', 1)
  assert.deepEqual(await client.transaction('{t}n'), [2, '2'])
})

await check('messages', async () => {
  const heard = []
  await client.listen('news', (message) => heard.push(message))
  await client.publish('news', 'hello')
  await until(() => heard.length > 0)
  assert.deepEqual(heard, ['hello'])
})

/** Writes while `happen` runs, and tells what of that was seen: by many at once and by one of a cluster client, and by one of
 * a plain client. */
async function writeWhile(happen) {
  const [lone, plain] = [await connect(), await connectPlainly(ports[0])]
  const writer = (name, incr, count, allowed, text = TOLD) => {
    const seen = { name, allowed, text, writes: 0, errors: [], longest: 0 }
    const write = async () => {
      while (writing) {
        const began = performance.now()
        await incr(`counter:${seen.writes % 100}`).catch((error) => seen.errors.push(String(error)))
        seen.longest = Math.max(seen.longest, performance.now() - began)
        seen.writes++
      }
    }
    return { seen, done: Promise.all([...Array(count)].map(write)) }
  }
  let writing = true
  const writers = [
    writer(`${WRITERS} in cluster mode`, (key) => client.incr(key), WRITERS, WRITERS * MOST_ERRORS),
    writer('one in cluster mode', (key) => lone.incr(key), 1, MOST_ERRORS),
    // Of a command that was sent to a dying node nobody can say whether it was done. Each of the two others may send one
    // before it sees its link end, since a node that has lost the coordinator asks one that still has it.
    writer('one in plain mode', (key) => plain.incr(key), 1, 2, /UNKNOWN/),
  ]
  client.onConnectToKilled?.(() => (writers[0].seen.allowed += WRITERS))
  lone.onConnectToKilled?.(() => writers[1].seen.allowed++)
  await sleep(500)
  await happen()
  writing = false
  await Promise.all(writers.map((writer) => writer.done))
  lone.close()
  plain.destroy ? plain.destroy() : plain.disconnect()
  for (const { name, allowed, text, writes, errors, longest } of writers.map((writer) => writer.seen)) {
    console.log(`${name}: ${writes} writes, ${errors.length} errors of ${allowed} allowed, the longest took ${Math.round(longest)} ms`)
    assert.ok(longest <= STUCK, `${name}: ${longest} ms`)
    const isAsSaid = errors.length <= allowed && errors.every((error) => text.test(error))
    assert.ok(isAsSaid, `${name}: ${errors.length} errors: ${[...new Set(errors)].join('; ')}`)
  }
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms))

await check('a node dies and comes back while clients write', async () => {
  await writeWhile(async () => {
    killedPort = faces[2]
    await tell('kill', ports[2])
    await sleep(2000)
    killedPort = undefined
    await tell('start', ports[2])
    await sleep(2000)
  })
  await untilAllAreKnown()
  assert.deepEqual((await client.masters()).map(Number).sort(), [...faces].sort())
})

await check('a node joins, is drained and leaves while clients write', async () => {
  await writeWhile(async () => {
    await tell('join', 0)
    await sleep(500)
    await tell('drain', 0)
    await sleep(500)
    await tell('leave', 0)
    await sleep(500)
  })
})

client.close()
process.exit(0)
