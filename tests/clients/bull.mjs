// Bull, with a producer and a worker at each of the URLs that are the arguments.
import assert from "node:assert/strict";

import Queue from "bull";

const queues = process.argv.slice(2).map((url) => {
  const { hostname: host, port, username, password } = new URL(url);
  return new Queue("jobs", { redis: { host, port, username: decodeURIComponent(username), password } });
});
for (const queue of queues) {
  queue.process(2, async ({ data: { number }, attemptsMade }) => {
    if (number % 10 === 0 && attemptsMade === 0) throw new Error("on purpose");
    await queue.client.rpush("done", number);
    return 2 * number;
  });
}

const numbers = [...Array(12).keys()];
const options = (number) => ({ attempts: 2, priority: number % 4, delay: number % 7 === 0 ? 200 : 0 });
const jobs = await Promise.all(numbers.map((number) => queues[number % 3].add({ number }, options(number))));
assert.deepEqual(await Promise.all(jobs.map((job) => job.finished())), numbers.map((number) => 2 * number));

await queues[0].pause();
await Promise.all(numbers.map((number) => queues[1].add({ number }, { delay: number % 2 === 0 ? 60_000 : 0 })));
assert.equal(await queues[2].count(), 12);
await queues[2].empty();
assert.equal(await queues[0].count(), 0);

// This comes last, because a late poll of finished() fails on a job that is gone.
assert.equal((await queues[0].clean(-60_000, "completed")).length, 12);
process.exit(0);
