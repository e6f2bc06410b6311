// BullMQ and Socket.IO beside one node, for test_queues_under_faults.py. Arguments: that test's folder, and the node's name.
const { once } = require("node:events");
const fs = require("node:fs");
const { createServer } = require("node:http");
const { setTimeout: pause } = require("node:timers/promises");

const { createAdapter } = require("@socket.io/redis-streams-adapter");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

const [folder, node] = process.argv.slice(2);
const url = process.env.REDIS_URL;
const note = (program, what, id) => fs.appendFileSync(`${folder}/${program}.${what}.${node}`, `${id}\n`);
const wanted = () => Number(fs.readFileSync(`${folder}/wanted`, "utf8"));
const report = (error) => ["ECONNREFUSED", "ECONNRESET"].includes(error.code) || console.error(node, error.message);

async function produce(program, handIn) {
  for (let number = 0, acknowledged = 0; ; await pause(50)) {
    if (acknowledged >= wanted()) continue;
    try {
      for (const id of await handIn(`${node}${++number}`, number)) note(program, "acknowledged", id);
      note(program, "calls", ++acknowledged);
    } catch (error) {
      report(error);
    }
  }
}

async function bullmq() {
  const connection = { url };
  // Another worker takes over a job sooner than by default, and however often that happens to it.
  const prompt = { lockDuration: 20_000, stalledInterval: 4000, maxStalledCount: 1000, runRetryDelay: 1000 };
  const work = async ({ id, name }) => note("bullmq", name === "tick" ? "repeated" : "done", id);
  const [jobs, limited] = [["jobs"], ["limited", { max: 2, duration: 200 }]].map(([name, limiter]) => {
    new Worker(name, work, { connection, limiter, ...prompt }).on("error", report);
    new QueueEvents(name, { connection, lastEventId: "0" })
      .on("completed", ({ jobId }) => note("bullmq", "heard", jobId))
      .on("error", report);
    return new Queue(name, { connection }).on("error", report);
  });
  const flows = new FlowProducer({ connection }).on("error", report);
  const part = (queueName, jobId, ...children) => ({ name: "part", queueName, opts: { jobId }, children });
  const kinds = [
    (jobId) => jobs.add("plain", {}, { jobId }),
    (jobId) => jobs.add("delayed", {}, { jobId, delay: 300 }),
    (jobId) => limited.add("limited", {}, { jobId }),
    (jobId) => flows.add(part("jobs", jobId, part("jobs", `${jobId}x`), part("limited", `${jobId}y`))),
  ];
  if (node === "a") await jobs.upsertJobScheduler("tick", { every: 2000 });
  await produce("bullmq", async (id, number) => {
    const { children = [] } = await kinds[number % kinds.length](id);
    return [id, ...children.map(({ job }) => job.id)];
  });
}

async function socketIo() {
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const client = new Redis(url, { maxRetriesPerRequest: null }).on("error", report);
  const server = new Server(http, { adapter: createAdapter(client), pingTimeout: 600_000 });
  const browser = io(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"], timeout: 600_000 });
  browser.on("news", (id) => note("socket.io", "heard", id)).on("hello", (from) => note("socket.io", "greeted", from));

  // `emit` does not tell whether the adapter's XADD was acknowledged.
  const { adapter } = server.of("/"), publish = adapter.doPublish.bind(adapter);
  let published;
  adapter.doPublish = (message) => (published = publish(message));
  async function emit(event, id) {
    server.emit(event, id);
    await published;
    return [id];
  }

  // The adapter reads from the stream's end until it has had an entry, and from that entry's id from then on.
  for (; wanted() === 0; await pause(500)) await emit("hello", node).catch(report);
  await produce("socket.io", (id) => emit("news", id));
}

bullmq();
socketIo();
