// Stands for node-redis' test utilities, which start Redis in Docker: its search tests get the node at NODE_PORT instead.
const Module = require('node:module');
const { createClient } = require('@redis/client');

const VERSION = [8, 8];
const compare = other => [0, 1, 2].map(at => (VERSION[at] ?? 0) - (other[at] ?? 0)).find(it => it) ?? 0;

const utilities = {
  testWithClient(title, test, options) {
    if (options.minimumDockerVersion && compare(options.minimumDockerVersion) < 0) return;
    it(`with a server: ${title}`, async () => {
      const socket = { host: '127.0.0.1', port: Number(process.env.NODE_PORT) };
      const client = await createClient({ ...options.clientOptions, socket }).connect();
      try {
        await client.flushAll();
        await client.sendCommand(['FT.CONFIG', 'SET', 'DEFAULT_DIALECT', '1']);
        await test(client);
      } finally {
        client.destroy();
      }
    });
  },
  testWithClientIfVersionWithinRange([first, last], title, test, options) {
    if (compare(first) >= 0 && (last === 'LATEST' || compare(last) <= 0)) this.testWithClient(title, test, options);
  },
  testWithCluster() {},
};

const load = Module._load;
Module._load = (name, ...rest) =>
  name === '@redis/test-utils'
    ? { createDefault: () => utilities }
    : load(name.replace('@redis/client/lib/', '@redis/client/dist/lib/'), ...rest);
