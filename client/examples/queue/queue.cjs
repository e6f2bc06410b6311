// A producer and a worker of BullMQ beside each of three nodes. Node c is killed when a third of the jobs are in.
const { spawn } = require("node:child_process");
const { once } = require("node:events");
const fs = require("node:fs");
const { tmpdir } = require("node:os");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");

const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const JOBS = Number(process.argv[2] ?? 300);
// The run is given up when no job was acknowledged, or none finished, for so long.
const PATIENCE_MS = 120_000;

/** The nodes that `outrigger dev` prints. */
async function nodesOf(dev) {
  const nodes = [];
  for await (const line of createInterface({ input: dev.stdout })) {
    const [, name, pid, address] = line.match(/^\s*(\w)\s+(\d+)\s.*redis:\/\/(\S+)/) ?? [];
    if (name) nodes.push({ name, pid: Number(pid), connection: { url: `redis://${address}` } });
    if (line.includes("Ctrl-C")) {
      dev.stdout.resume();
      return nodes;
    }
  }
  throw new Error(`${dev.spawnfile} dev did not start`);
}

/** Makes a node's worker and returns its queue. Nothing here is special to Outrigger. */
async function connect(node) {
  const { name, connection } = node;
  const report = (error) => node.isKilled || console.error(`node ${name}: ${error.message}`);
  // Others take over the jobs of a worker that is cut off after a quarter of a minute, not after a whole one.
  const takeOver = { lockDuration: 12_000, stalledInterval: 2000, maxStalledCount: 100 };
  const worker = new Worker("mail", () => sleep(50), { connection, concurrency: 2, ...takeOver })
    .on("stalled", (id) => console.log(`Job ${id} has lost its worker, and is queued again.`))
    .on("error", report);
  const queue = new Queue("mail", { connection }).on("error", report);
  await Promise.all([worker.waitUntilReady(), queue.waitUntilReady()]);
  return queue;
}

/** Adds jobs through all nodes, kills the last, and goes on through the others. Returns the ids of the acknowledged jobs. */
async function produce(nodes, queues) {
  const acknowledged = [];
  async function add(through, total) {
    for (let since = Date.now(); acknowledged.length < total; ) {
      const adding = through.slice(0, total - acknowledged.length).map((queue) => queue.add("welcome", {}));
      for (const { value: job, reason: error } of await Promise.allSettled(adding)) {
        if (job) {
          acknowledged.push(job.id);
          since = Date.now();
        } else if (Date.now() < since + PATIENCE_MS) console.error(`A job was not acknowledged: ${error.message}`);
        else throw error;
      }
    }
  }
  await add(queues, Math.ceil(JOBS / 3));
  nodes[2].isKilled = process.kill(nodes[2].pid, "SIGKILL");
  console.log(`Killed node c with SIGKILL, after ${acknowledged.length} jobs.`);
  await add(queues.slice(0, 2), JOBS);
  return acknowledged;
}

/** How many of these jobs the queue has as completed, once that is all of them or no more finish. */
async function countFinished({ connection }, queue, ids) {
  const client = new Redis(connection.url).on("error", () => {});
  let finished = 0;
  for (let since = Date.now(); finished < ids.length && Date.now() < since + PATIENCE_MS; await sleep(500)) {
    const completed = new Set(await client.zrange(queue.toKey("completed"), 0, -1));
    const count = ids.filter((id) => completed.has(id)).length;
    if (count > finished) [finished, since] = [count, Date.now()];
  }
  return finished;
}

async function main() {
  if (!Number.isInteger(JOBS) || JOBS < 3) throw new Error(`${process.argv[2]} is no count of jobs: give 3 or more`);
  const folder = fs.mkdtempSync(`${tmpdir()}/outrigger-queue-`);
  const dev = spawn(process.env.OUTRIGGER, ["dev", "--nodes", "3", "--dir", folder], { stdio: ["ignore", "pipe", "inherit"] });
  const ended = once(dev, "exit");
  const interrupted = Promise.race(["SIGINT", "SIGTERM"].map((signal) => once(process, signal)));
  let nodes = [];
  async function run() {
    nodes = await nodesOf(dev);
    const queues = await Promise.all(nodes.map(connect));
    console.log(`Nodes a, b and c are up, each with a producer and a worker. Adding ${JOBS} jobs.`);
    const acknowledged = await produce(nodes, queues);
    const finished = await countFinished(nodes[0], queues[0], acknowledged);
    console.log(`${acknowledged.length} jobs acknowledged, ${finished} of them finished`);
    return finished === acknowledged.length ? 0 : 1;
  }
  try {
    return await Promise.race([run(), interrupted.then(() => 130)]);
  } finally {
    for (const node of nodes) node.isKilled = true;
    dev.kill();
    await ended.finally(() => fs.rmSync(folder, { recursive: true }));
  }
}

main().then(process.exit, (error) => {
  console.error(error.message);
  process.exit(1);
});
