// Applications for sentinel.py: `node sentinel.mjs LIBRARY`.

import { readFileSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { library, until } from './checks.mjs'

const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]()
const { DATA_PASSWORD: password, SENTINEL_PASSWORD: sentinelPassword, AUTHORITY, HANGS, SENTINELS } = process.env
const [name, tls] = ['mymaster', AUTHORITY && { ca: readFileSync(AUTHORITY) }]
const sentinels = SENTINELS.split(' ').map((port) => ({ host: '127.0.0.1', port: Number(port) }))
const options = { name, sentinels, password, sentinelPassword, tls, sentinelTLS: tls, enableTLSForSentinelMode: !!tls }
const quiet = (thing) => thing.on('error', () => {})

/** Each gives a client, and the work to do with it. */
const applications = {
  async ioredis() {
    const timeouts = HANGS && { socketTimeout: 1000, sentinelCommandTimeout: 1000 }
    const client = quiet(new (library('ioredis').Redis)({ ...options, ...timeouts }))
    return [client, (line) => client.set('ioredis', line)]
  },
  async 'node-redis'() {
    const socket = tls && { tls: true, ...tls }
    const client = quiet(library('redis').createSentinel({
      name,
      sentinelRootNodes: sentinels,
      nodeClientOptions: { password, socket },
      sentinelClientOptions: { password: sentinelPassword, socket, ...(HANGS && { pingInterval: 500, socket: { socketTimeout: 2000 } }) },
    }))
    await client.connect()
    return [client, (line) => client.set('node-redis', line)]
  },
  async bullmq() {
    const { Queue, Worker } = library('bullmq')
    const connection = quiet(new (library('ioredis').Redis)({ ...options, maxRetriesPerRequest: null }))
    const [queue, done] = [quiet(new Queue('jobs', { connection })), new Set()]
    quiet(new Worker('jobs', async (job) => void done.add(job.id), { connection }))
    return [connection, (line) => queue.add(line, {}).then((job) => until(() => done.has(job.id)))]
  },
}

const [client, work] = await applications[process.argv[2]]()
for await (const line of lines) {
  let info
  while (!(info = await work(line).then(() => client.info('server')).catch(() => sleep(50))));
  console.log(info.match(/tcp_port:(\d+)/)[1])
}
process.exit()
