// LangChain.js' vector store, on node-redis 4: `node langchain.mjs NODES WRITER_URL READER_URL`.

import assert from 'node:assert/strict'
import { check, library } from '../checks.mjs'

const { RedisVectorStore } = library('@langchain/redis')
const { createClient } = library('redis')
const [count, ...urls] = process.argv.slice(2)
const clients = await Promise.all(urls.map((url) => createClient({ url }).connect()))

const vectors = { cat: [1, 0, 0], kitten: [0.96, 0.28, 0], dog: [0.6, 0.8, 0], car: [0, 1, 0] }
const embeddings = { embedQuery: async (text) => vectors[text], embedDocuments: async (texts) => texts.map((text) => vectors[text]) }

await check(`LangChain.js' RedisVectorStore, ${count} node(s)`, async () => {
  const [writer, reader] = clients.map((redisClient) => new RedisVectorStore(embeddings, { redisClient, indexName: 'pets' }))
  const nearest = async (filter) => (await reader.similaritySearch('cat', 2, filter)).map((it) => it.pageContent)
  for (const text of Object.keys(vectors)) {
    await writer.addDocuments([{ pageContent: text, metadata: { size: text === 'kitten' ? 'a small one' : 'a large one' } }])
  }
  assert.deepEqual(await nearest(), ['cat', 'kitten'])
  assert.deepEqual(await nearest(['large']), ['cat', 'dog'])
  await writer.delete({ deleteAll: true })
  assert.equal(await reader.checkIndexExists(), false)
})
await Promise.all(clients.map((client) => client.quit()))
