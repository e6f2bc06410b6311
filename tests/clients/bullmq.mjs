// BullMQ, with producers, workers and a listener at each of the URLs that are the arguments.
import assert from "node:assert/strict";
import { setTimeout as pause } from "node:timers/promises";

import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";
import Redis from "ioredis";

const urls = process.argv.slice(2);
const everywhere = (make) => urls.map((url) => make({ connection: { url } }));
const range = (count) => [...Array(count).keys()];

async function until(isSo) {
  while (!(await isSo())) await pause(20);
}

function start(name, work, options = {}) {
  // No job is taken from a worker for being slow.
  everywhere((at) => new Worker(name, work, { ...at, lockDuration: 600_000, ...options }));
  const results = everywhere((at) => {
    const heard = new Map();
    new QueueEvents(name, { ...at, lastEventId: "0" }).on("completed", (event) => heard.set(event.jobId, event.returnvalue));
    return heard;
  });
  async function allHear(jobs, expected) {
    for (const heard of results) {
      await until(() => jobs.every(({ id }) => heard.has(id)));
      assert.deepEqual(jobs.map(({ id }) => heard.get(id)), expected);
    }
  }
  return { queues: everywhere((at) => new Queue(name, at)), allHear };
}

async function prioritiesRetriesAndDelays() {
  const client = new Redis(urls[0]);
  const { queues, allHear } = start("jobs", async ({ data: { number, notBefore }, attemptsMade }) => {
    if (number % 10 === 0 && attemptsMade === 0) throw new Error("on purpose");
    await client.rpush("done", number);
    return Date.now() < notBefore ? "early" : 2 * number;
  });
  const add = (number, delay = number % 7 === 0 ? 500 : 0) =>
    queues[number % 3].add("double", { number, notBefore: Date.now() + delay }, { attempts: 2, priority: number % 4, delay });
  await allHear(await Promise.all(range(12).map((number) => add(number))), range(12).map((number) => 2 * number));
  assert.equal((await queues[0].clean(-60_000, 0, "completed")).length, 12);
}

async function flows() {
  const sum = async (job) => Object.values(await job.getChildrenValues()).reduce((a, b) => a + b, job.data.number);
  const { allHear } = start("sums", sum);
  const node = (number, ...children) => ({ name: "sum", queueName: "sums", data: { number }, children });
  const tree = () => node(1, node(2, node(4), node(8)), node(16));
  const trees = await Promise.all(everywhere((at) => new FlowProducer(at).add(tree())));
  await allHear(trees.map(({ job }) => job), [31, 31, 31]);
}

async function rateLimit() {
  const times = [];
  const { queues, allHear } = start("limited", async () => times.push(Date.now()) > 0, { limiter: { max: 2, duration: 1000 } });
  const began = Date.now();
  await allHear(await Promise.all(range(6).map((n) => queues[n % 3].add("call", {}))), Array(6).fill(true));
  // The limit is one for all nodes: the fifth job is in the third second. Nodes' times may differ by 250 ms.
  assert.ok(times[4] - began >= 1500, `${times.map((time) => time - began)}`);
}

async function repeats() {
  const ran = [];
  const { queues } = start("repeated", async ({ id }) => void ran.push(id));
  await queues[0].upsertJobScheduler("tick", { every: 200, limit: 4 });
  await until(async () => (await queues[1].getCompletedCount()) === 4);
  assert.deepEqual([ran.length, new Set(ran).size, await queues[2].getDelayedCount()], [4, 4, 0]);
}

async function workersAreFoundAndCloseQuietly() {
  const [errors, queue] = [[], new Queue("idle", { connection: { url: urls[0] } })];
  const workers = everywhere((at) => new Worker("idle", async () => {}, at).on("error", (error) => errors.push(error)));
  await until(async () => (await queue.getWorkers()).filter(({ flags }) => flags.includes("b")).length === urls.length);
  await Promise.all(workers.map((worker) => worker.close()));
  await until(async () => (await queue.getWorkers()).length === 0);
  assert.deepEqual(errors, []);
}

await Promise.all([workersAreFoundAndCloseQuietly(), prioritiesRetriesAndDelays(), flows(), rateLimit(), repeats()]);
process.exit(0);
