// node-redis and ioredis over TLS as an ACL user; tls.py runs it.

import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { check, library, refuses } from './checks.mjs'

const [port, face, files, certified] = process.argv.slice(2)
const read = (name) => readFileSync(`${files}/${name}`)
const tls = { ca: read('ca.crt'), ...(certified === 'yes' && { cert: read('local.crt'), key: read('local.key') }) }
const user = { username: 'app', password: 'pw' }
const host = '127.0.0.1'
const [redis, Redis] = [library('redis'), library('ioredis')]

const clients = {
  'node-redis': () => redis.createClient({ ...user, socket: { host, port: Number(port), tls: true, ...tls } }).connect(),
  'node-redis as a cluster': () => redis.createCluster({
    rootNodes: [{ socket: { host, port: Number(face) } }],
    defaults: { ...user, socket: { tls: true, ...tls } },
  }).connect(),
  ioredis: () => new Redis({ ...user, host, port: Number(port), tls }),
  'ioredis as a cluster': () => new Redis.Cluster([{ host, port: Number(face) }], { redisOptions: { ...user, tls } }),
}

for (const [name, connect] of Object.entries(clients)) {
  await check(`${name}, certificate ${certified}`, async () => {
    const client = await connect()
    for (let n = 0; n < 20; n++) {
      await client.set(`app:${n}`, name)
      assert.equal(await client.get(`app:${n}`), name)
    }
    await refuses(client.get('other'), 'NOPERM')
  })
}
process.exit(0)
