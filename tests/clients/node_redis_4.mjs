// node-redis 4, which keeps the cursors of scans in doubles, and connect-redis on top of it: `node node_redis_4.mjs PORT ...`.

import assert from 'node:assert/strict'
import { check, library } from './checks.mjs'

const { createClient } = library('redis-4')
const { RedisStore } = library('connect-redis')
const ports = process.argv.slice(2).map(Number)
const connect = (port) => createClient({ socket: { host: '127.0.0.1', port } }).connect()
const [writer, client] = await Promise.all([ports[0], ports.at(-1)].map(connect))

// Too many for a compact collection, which a scan would return whole.
const names = Array.from({ length: 600 }, (_, number) => `name:${number}`)

async function returnsEveryName(iterator, nameOf = (name) => name) {
  const missing = new Set(names)
  for await (const item of iterator) missing.delete(nameOf(item))
  assert.equal(missing.size, 0, `${missing.size} of ${names.length} are missing`)
}

await writer.mSet(names.map((name) => [name, 'v']))
await writer.hSet('hash', names.map((name) => [name, 'v']))
await writer.sAdd('set', names)
await writer.zAdd('zset', names.map((value, score) => ({ value, score })))

await check('scanIterator', () => returnsEveryName(client.scanIterator()))
await check('hScanIterator', () => returnsEveryName(client.hScanIterator('hash'), ({ field }) => field))
await check('sScanIterator', () => returnsEveryName(client.sScanIterator('set')))
await check('zScanIterator', () => returnsEveryName(client.zScanIterator('zset'), ({ value }) => value))

await check('connect-redis clears all sessions', async () => {
  await writer.flushDb()
  const store = new RedisStore({ client })
  // Its scans have 100 keys a page.
  const sessions = Array.from({ length: 1000 }, (_, number) => `session-${number}`)
  await Promise.all(sessions.map((id) => store.set(id, { cookie: {} })))
  assert.equal(await writer.dbSize(), sessions.length)
  await store.clear()
  const left = await writer.dbSize()
  assert.equal(left, 0, `${left} sessions are left`)
})

process.exit(0)
