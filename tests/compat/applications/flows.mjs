// Adds BullMQ flows of a parent and two children until the file in ANNULUS_STOP exists. Fails on any error, and unless each job has
// run exactly once.
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const { FlowProducer, QueueEvents, Worker } = createRequire(`${process.env.ANNULUS_MODULES}/`)("bullmq");
const options = { connection: { url: process.env.REDIS_URL } };
const [executions, errors] = [new Map(), []];

async function execute(job) {
  executions.set(job.name, (executions.get(job.name) ?? 0) + 1);
  await sleep(20);
  return Object.values(await job.getChildrenValues()).reduce((sum, value) => sum + value, 1);
}

const workers = ["parents", "children"].map((queue) => new Worker(queue, execute, { ...options, concurrency: 4 }));
const [producer, events] = [new FlowProducer(options), new QueueEvents("parents", options)];
const all = [...workers, producer, events];
all.forEach((part) => part.on("error", (error) => errors.push(error.message)));
await events.waitUntilReady();

let flows = 0;
while (!existsSync(process.env.ANNULUS_STOP)) {
  const children = ["a", "b"].map((suffix) => ({ name: `${flows}${suffix}`, queueName: "children" }));
  const { job } = await producer.add({ name: `${flows++}`, queueName: "parents", children });
  assert.equal(await job.waitUntilFinished(events, 60_000), 3);
  await sleep(100);
}
await Promise.all(all.map((part) => part.close()));
const repeated = [...executions].filter(([, times]) => times > 1);
console.log(`bullmq: ${flows} flows, ${repeated.length} jobs that ran twice, ${errors.length} errors`);
assert.deepEqual([executions.size, repeated, errors], [3 * flows, [], []]);
