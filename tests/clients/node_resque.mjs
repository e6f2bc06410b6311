// node-resque, a port of Resque with the same keys. A producer, a worker and a scheduler are at each of the URLs that are the arguments.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { Queue, Scheduler, Worker } from "node-resque";

async function until(isSo) {
  while (!(await isSo())) await sleep(20);
}

let isMended = false;
const nodes = await Promise.all(
  process.argv.slice(2).map(async (url, index) => {
    const { hostname: host, port, username, password } = new URL(url);
    const connection = { host, port, options: { username: decodeURIComponent(username), password } };
    const jobs = {
      async note(number) {
        if (number === 11 && !isMended) throw new Error("on purpose");
        await queue.connection.redis.rpush("done", number);
      },
    };
    const settings = { connection, name: `node:${index}`, timeout: 100 };
    const queue = new Queue({ connection }, jobs);
    const worker = new Worker({ ...settings, queues: ["jobs"] }, jobs);
    const scheduler = new Scheduler({ ...settings }, jobs);
    for (const part of [queue, worker, scheduler]) await part.connect();
    await worker.start();
    await scheduler.start();
    return { queue, worker, scheduler };
  }),
);
const { queue } = nodes[0];
await until(async () => Object.keys(await queue.workers()).length === 3);

const hand = (number, { queue }) =>
  number % 7 === 0 ? queue.enqueueIn(200, "jobs", "note", [number]) : queue.enqueue("jobs", "note", [number]);
await Promise.all([...Array(12).keys()].map((number) => hand(number, nodes[number % 3])));

await until(async () => (await queue.failedCount()) > 0);
const failures = await queue.failed(0, -1);
assert.deepEqual(failures.map(({ payload, error }) => [payload.args, error]), [[[11], "on purpose"]]);
isMended = true;
await queue.retryAndRemoveFailed(failures[0]);
await until(async () => Number((await queue.stats()).processed) >= 12);
const { processed, failed } = await queue.stats();
assert.deepEqual([processed, failed, await queue.failedCount()], ["12", "1", 0]);
assert.equal(nodes.filter(({ scheduler }) => scheduler.leader).length, 1);

await Promise.all(nodes.map(({ worker }) => worker.end()));
await until(async () => Object.keys(await queue.workers()).length === 0);
process.exit(0);
