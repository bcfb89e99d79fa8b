// Libraries that people use with Redis, each as its own quick-start shows it, against any node of a ring.
// Prints a line for each and fails if one of them does. Arguments are names of those to run.
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { setTimeout as pause } from 'node:timers/promises';

const require = createRequire(process.env.ANNULUS_MODULES + '/');
const [host, port] = [process.env.ANNULUS_HOST, Number(process.env.ANNULUS_PORT)];
const url = process.env.REDIS_URL;
const password = new URL(url).password;
const Redis = require('ioredis');
const { createClient } = require('redis');
const unique = `${process.pid}-${Date.now()}`;
const open = [];
const ioredis = (options) => { const client = new Redis(port, host, { password, ...options }); open.push(() => client.disconnect()); return client; };
const nodeRedis = async () => {
  const client = await createClient({ url }).on('error', () => {}).connect();
  open.push(() => client.destroy());
  return client;
};

const uses = {
  async ioredisMulti() {
    const client = ioredis();
    const replies = await client.multi().set('js:a', 1).incr('js:a').set('js:b', 2).get('js:b').exec();
    assert.deepEqual(replies.map(([, reply]) => reply), ['OK', 2, 'OK', '2']);
    client.defineCommand('double', { numberOfKeys: 1, lua: "return redis.call('get', KEYS[1]) * 2" });
    assert.equal(await client.double('js:a'), 4);
  },
  async ioredisPubSub() {
    const [subscriber, publisher] = [ioredis(), ioredis()];
    const got = new Promise((resolve) => subscriber.on('message', (channel, message) => resolve([channel, message])));
    await subscriber.subscribe('js:channel');
    await publisher.publish('js:channel', 'hello');
    assert.deepEqual(await got, ['js:channel', 'hello']);
  },
  async nodeRedisMulti() {
    const client = await nodeRedis();
    assert.deepEqual(await client.multi().set('js:c', '1').incr('js:c').exec(), ['OK', 2]);
    await client.watch('js:c');
    await (await nodeRedis()).set('js:c', '9');
    await assert.rejects(client.multi().incr('js:c').exec(), /watched keys has been changed/i);
  },
  async nodeRedisPubSub() {
    const [subscriber, publisher] = [await nodeRedis(), await nodeRedis()];
    const got = new Promise((resolve) => subscriber.pSubscribe('js:p:*', (message, channel) => resolve([channel, message])));
    await pause(200);
    await publisher.publish('js:p:1', 'hello');
    assert.deepEqual(await got, ['js:p:1', 'hello']);
  },
  async redlock() {
    const { default: Redlock } = require('redlock');
    const locks = new Redlock([ioredis()], { retryCount: 0 });
    const lock = await locks.acquire([`js:redlock:${unique}`], 2000);
    await assert.rejects(locks.acquire([`js:redlock:${unique}`], 2000));
    await (await lock.extend(2000)).release();
    await (await locks.acquire([`js:redlock:${unique}`], 2000)).release();
  },
  async redisSemaphore() {
    const { Mutex } = require('redis-semaphore');
    const mutex = new Mutex(ioredis(), `js:mutex:${unique}`);
    await mutex.acquire();
    assert.equal(await new Mutex(ioredis(), `js:mutex:${unique}`, { acquireTimeout: 100 }).tryAcquire(), false);
    await mutex.release();
  },
  async rateLimiterFlexible() {
    const { RateLimiterRedis } = require('rate-limiter-flexible');
    const limiter = new RateLimiterRedis({ storeClient: ioredis({ enableOfflineQueue: true }), points: 5, duration: 60, keyPrefix: 'js:rlf' });
    const results = await Promise.allSettled(Array.from({ length: 9 }, () => limiter.consume(unique)));
    assert.equal(results.filter(({ status }) => status === 'fulfilled').length, 5);
  },
  async expressRateLimit() {
    const { RedisStore } = require('rate-limit-redis');
    const { rateLimit } = require('express-rate-limit');
    const client = ioredis();
    const app = require('express')();
    const store = new RedisStore({ sendCommand: (...args) => client.call(...args), prefix: `js:erl:${unique}:` });
    app.use(rateLimit({ windowMs: 60000, limit: 5, store, validate: false }));
    app.get('/', (_, response) => response.send('ok'));
    const server = app.listen(0);
    await new Promise((resolve) => server.on('listening', resolve));
    const codes = [];
    for (let at = 0; at < 8; at++) codes.push((await fetch(`http://127.0.0.1:${server.address().port}/`)).status);
    server.close();
    assert.deepEqual(codes, [200, 200, 200, 200, 200, 429, 429, 429]);
  },
  async connectRedis() {
    // The package has no entry point for `require`, and `import` does not search ANNULUS_MODULES.
    const { RedisStore } = await import(`${process.env.ANNULUS_MODULES}/node_modules/connect-redis/dist/connect-redis.js`);
    const store = new RedisStore({ client: await nodeRedis(), prefix: 'js:sess:' });
    const call = (method, ...args) => new Promise((resolve, reject) => store[method](...args, (error, value) => (error ? reject(error) : resolve(value))));
    await call('set', unique, { cookie: {}, user: 7 });
    assert.equal((await call('get', unique)).user, 7);
    assert.ok((await call('ids')).includes(unique));
    await call('destroy', unique);
  },
  async cacheManager() {
    const { createCache } = require('cache-manager');
    const { default: KeyvRedis } = require('@keyv/redis');
    const { Keyv } = require('keyv');
    const store = new KeyvRedis(url);
    open.push(() => store.disconnect());
    const cache = createCache({ stores: [new Keyv({ store, namespace: 'js-cm' })] });
    await cache.mset([{ key: 'a', value: 1, ttl: 10000 }, { key: 'b', value: 2, ttl: 10000 }]);
    assert.deepEqual(await cache.mget(['a', 'b']), [1, 2]);
    assert.equal(await cache.wrap('c', async () => 3, 10000), 3);
    await cache.mdel(['a', 'b']);
    assert.equal((await cache.get('a')) ?? null, null);
    await cache.clear();
  },
  async unstorage() {
    const { createStorage } = await import(require.resolve('unstorage').replace('/dist/index.cjs', '/dist/index.mjs'));
    const { default: driver } = await import(require.resolve('unstorage/drivers/redis').replace(/\.cjs$/, '.mjs'));
    const storage = createStorage({ driver: driver({ base: 'js-un', host, port, password }) });
    await storage.setItem('a', { x: 1 });
    assert.deepEqual(await storage.getItem('a'), { x: 1 });
    assert.deepEqual(await storage.getKeys(), ['a']);
    await storage.clear();
    await storage.dispose();
  },
  async socketIo() {
    const { Server } = require('socket.io');
    const { createAdapter } = require('@socket.io/redis-adapter');
    const { io } = require('socket.io-client');
    const servers = [];
    for (let at = 0; at < 2; at++) {
      const http = require('node:http').createServer().listen(0);
      const server = new Server(http, { adapter: createAdapter(await nodeRedis(), await nodeRedis()) });
      server.on('connection', (socket) => socket.join('room'));
      servers.push([server, http.address().port]);
    }
    const client = io(`http://127.0.0.1:${servers[1][1]}`);
    open.push(() => { client.close(); servers.forEach(([server]) => server.close()); });
    await new Promise((resolve) => client.on('connect', resolve));
    await pause(300);
    const got = new Promise((resolve) => client.on('hello', resolve));
    servers[0][0].to('room').emit('hello', 'world');
    assert.equal(await got, 'world');
    assert.equal((await servers[0][0].in('room').fetchSockets()).length, 1);
  },
  async bullmq() {
    const { Queue, Worker, QueueEvents } = require('bullmq');
    const connection = { host, port, password, maxRetriesPerRequest: null };
    const queue = new Queue(`js-${unique}`, { connection });
    const events = new QueueEvents(`js-${unique}`, { connection });
    const worker = new Worker(`js-${unique}`, async (job) => job.data.x * 2, { connection });
    open.push(() => Promise.all([queue.close(), events.close(), worker.close()]));
    const job = await queue.add('double', { x: 21 });
    assert.equal(await job.waitUntilFinished(events, 10000), 42);
    // Many that are due at once, as after a time without workers.
    await worker.pause();
    const delayed = Array.from({ length: 100 }, (_, x) => ({ name: 'double', data: { x }, opts: { delay: 100 } }));
    const jobs = await queue.addBulk(delayed);
    await new Promise((resolve) => setTimeout(resolve, 200));
    worker.resume();
    assert.equal(await jobs[99].waitUntilFinished(events, 60000), 198);
    await worker.close();
    await queue.addBulk(delayed);
    await queue.obliterate({ force: true });
    assert.equal(await queue.count(), 0);
  },
  async bull() {
    const Queue = require('bull');
    const queue = new Queue(`js-bull-${unique}`, { redis: { host, port, password } });
    open.push(() => queue.close());
    queue.process(async (job) => {
      if (job.data.fails && job.attemptsMade === 0) throw new Error('once more');
      return job.data.x * 2;
    });
    assert.equal(await (await queue.add({ x: 21 })).finished(), 42);
    assert.equal(await (await queue.add({ x: 2 }, { delay: 500 })).finished(), 4);
    assert.equal(await (await queue.add({ x: 3, fails: true }, { attempts: 3, backoff: 100 })).finished(), 6);
  },
  async bottleneck() {
    const Bottleneck = require('bottleneck');
    const clientOptions = { host, port, password };
    const limiter = new Bottleneck({ id: `js-${unique}`, datastore: 'ioredis', clearDatastore: true, maxConcurrent: 1, minTime: 50, Redis, clientOptions });
    open.push(() => limiter.disconnect());
    const began = Date.now();
    assert.deepEqual(await Promise.all([1, 2, 3].map((x) => limiter.schedule(async () => x))), [1, 2, 3]);
    assert.ok(Date.now() - began >= 95);
  },
  async keyspaceNotifications() {
    const [subscriber, client] = [ioredis(), ioredis()];
    await client.config('SET', 'notify-keyspace-events', 'Ex');
    const got = new Promise((resolve) => subscriber.on('message', (_, key) => key === `js:gone:${unique}` && resolve()));
    await subscriber.subscribe('__keyevent@0__:expired');
    await client.set(`js:gone:${unique}`, 1, 'PX', 200);
    await got;
  },
  async beeQueue() {
    const Queue = require('bee-queue');
    const queue = new Queue(`js-${unique}`, { redis: { host, port, password } });
    open.push(() => queue.close(100));
    queue.process(async (job) => job.data.x * 2);
    const job = queue.createJob({ x: 21 });
    const done = new Promise((resolve) => job.on('succeeded', resolve));
    await job.save();
    assert.equal(await done, 42);
  },
  async upstashStyleSlidingWindow() {
    const client = ioredis();
    const hit = async () => {
      const now = Date.now();
      const key = `js:log:${unique}`;
      const replies = await client.multi().zremrangebyscore(key, 0, now - 60000).zadd(key, now, `${now}-${Math.random()}`).zcard(key).expire(key, 60).exec();
      return replies[2][1] <= 3;
    };
    const hits = [];
    for (let at = 0; at < 5; at++) hits.push(await hit());
    assert.deepEqual(hits, [true, true, true, false, false]);
  },
};

process.on('unhandledRejection', () => {});
process.on('uncaughtException', () => {});
const wanted = process.argv.slice(2);
const failed = [];
const names = Object.keys(uses).filter((name) => !wanted.length || wanted.includes(name));
for (const name of names) {
  try {
    await Promise.race([uses[name](), pause(60000).then(() => { throw new Error('took too long'); })]);
    console.log(`ok      ${name}`);
  } catch (error) {
    failed.push(name);
    console.log(`FAILED  ${name}: ${String(wanted.length ? error.stack : error).slice(0, wanted.length ? 3000 : 300)}`);
  }
  for (const close of open.splice(0)) try { await Promise.race([close(), pause(1000)]); } catch { /* it is closed */ }
}
console.log(`${names.length - failed.length} passed, ${failed.length} failed: ${failed.join(' ')}`);
process.exit(failed.length ? 1 : 0);
