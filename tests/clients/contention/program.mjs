// What the Node.js programs share: their side of the protocol that ../contention.py describes.

import { createRequire } from 'node:module'
import path from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'

export { sleep }
export const library = createRequire(path.join(process.env.NODE_MODULES, 'package.json'))

const ports = process.env.PORTS.split(' ').map(Number)
/** One for each worker: enough to reach every node of five. */
export const addresses = Array.from({ length: 5 }, (_, at) => ({ host: '127.0.0.1', port: ports[at % ports.length] }))

const input = createInterface({ input: process.stdin }).on('close', () => process.exit(1))[Symbol.asyncIterator]()
const releases = [input.next(), input.next()]

/** Has no deadline: contention.py ends a program that is stuck. */
export async function until(holds) {
  while (!(await holds())) await sleep(20)
}

class Program {
  constructor(name, jobs) {
    this.name = name
    this.jobs = jobs
    this.holders = new Map()
  }

  say(event, detail = '') {
    console.log(`${this.name} ${event} ${String(detail).replaceAll(/\s+/g, ' ')}`)
  }

  error = (error) => this.say('error', error.message)

  given(id, runs = 1) {
    this.say('given', `${id} ${runs}`)
  }

  expect(what, got, wanted) {
    if (got !== wanted) this.say('broken', `${what}: ${got} instead of ${wanted}`)
  }

  /** Reports the errors that a library's object emits. */
  watched(emitter) {
    emitter.on('error', this.error)
    return emitter
  }

  /** Calls `give(number, producer)` for every job, with all producers at work at once. */
  async produce(producers, give) {
    let next = 0
    const upTo = (end) => Promise.all(producers.map(async (producer) => {
      while (next < end) await give(next++, producer).catch(this.error)
    }))
    for (const [at, share] of [1 / 4, 3 / 4].entries()) {
      await upTo(this.jobs * share)
      this.say('waiting')
      await releases[at]
    }
    await upTo(this.jobs)
  }

  /** Uses a resource for a moment, of which there may be `limit` holders at once. */
  async hold(resource, limit) {
    const holders = (this.holders.get(resource) ?? 0) + 1
    this.holders.set(resource, holders)
    if (holders > limit) this.say('broken', `${holders} holders of ${resource}, which allows ${limit}`)
    await sleep(10)
    this.holders.set(resource, this.holders.get(resource) - 1)
  }
}

/** Runs the programs that the command line names side by side, or `list` for each of them. */
export async function main(programs, list) {
  const [mode, ...chosen] = process.argv.slice(2)
  await Promise.all(chosen.map(async (word) => {
    const [name, jobs] = word.split('=')
    const program = new Program(name, Number(jobs))
    await (mode === 'list' ? list : programs[name])(program).catch(program.error)
    program.say('done')
  }))
  process.exit(0)
}
