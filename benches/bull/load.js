// Producers of Bull or BullMQ, and three worker processes, for benches/queues.py. Prints `started`, and at the end a line of JSON.
// Producers add jobs for the given seconds. The run ends when the last acknowledged job is done.
const { fork } = require('node:child_process');
const { once } = require('node:events');
const { setTimeout: sleep } = require('node:timers/promises');

const WORKERS = 3;
const CONCURRENCY = 16;
// The run is given up when no job was done for so long.
const PATIENCE_MS = 20_000;
const { library, name, sockets, doomed, producers, seconds, job } = JSON.parse(process.argv[2]);
const socketOf = (n) => sockets[n % sockets.length];
const firstWord = (error) => error.message.split(' ')[0];

// Other workers take over a dead node's jobs after seconds, not after a minute.
const settings = doomed ? { lockDuration: 4000, stalledInterval: 1000, maxStalledCount: 10 } : {};

const LIBRARIES = {
  bull(Queue) {
    const open = (path) => new Queue(name, { redis: { path }, settings });
    return {
      open,
      openWorker(path, run) {
        const queue = open(path);
        queue.process(CONCURRENCY, run);
        return queue;
      },
      ready: (queue) => queue.client.ping(),
      add: (queue) => queue.add({ job }, { removeOnComplete: true }),
    };
  },
  bullmq: ({ Queue, Worker }) => ({
    open: (path) => new Queue(name, { connection: { path } }),
    openWorker: (path, run) => new Worker(name, run, { connection: { path }, concurrency: CONCURRENCY, ...settings }),
    ready: (queue) => queue.waitUntilReady(),
    add: (queue) => queue.add('job', { job }, { removeOnComplete: true }),
  }),
};
const { open, openWorker, ready, add } = LIBRARIES[library](require(library));

async function work(socket) {
  let news = { ran: [], errors: [] };
  const note = (error) => news.errors.push(firstWord(error));
  const worker = openWorker(socket, async ({ id }) => void news.ran.push(id));
  await ready(worker.on('error', note).on('failed', (_, error) => note(error)));
  process.on('disconnect', () => process.exit());
  setInterval(() => {
    process.send(news);
    news = { ran: [], errors: [] };
  }, 20);
}

async function produce() {
  const errors = {}, waits = [], due = new Set(), ran = new Set(), ranOnLiving = new Set(), adding = new Map();
  let doubled = 0, lastDone = 0;
  const note = (socket, word) => {
    if (socket !== doomed) errors[word] = (errors[word] ?? 0) + 1;
  };
  const workers = Array.from({ length: WORKERS }, (_, n) =>
    fork(__filename, [process.argv[2], socketOf(n)]).on('message', (news) => {
      for (const word of news.errors) note(socketOf(n), word);
      for (const id of news.ran) {
        // A job that the doomed node's worker could not report as done is rightly run again.
        if (ranOnLiving.has(id)) doubled++;
        if (socketOf(n) !== doomed) ranOnLiving.add(id);
        ran.add(id);
        due.delete(id);
        lastDone = performance.now();
      }
    }),
  );
  const queues = Array.from({ length: producers }, (_, n) => open(socketOf(n)).on('error', (e) => note(socketOf(n), firstWord(e))));
  await Promise.all([...workers.map((each) => once(each, 'message')), ...queues.map(ready)]);

  console.log('started');
  const began = performance.now(), end = began + seconds * 1000;
  queues.forEach(async (queue, n) => {
    const isLiving = socketOf(n) !== doomed;
    for (let at; (at = performance.now()) < end; ) {
      if (isLiving) adding.set(n, at);
      try {
        const { id } = await add(queue);
        if (!ran.has(id)) due.add(id);
      } catch (error) {
        note(socketOf(n), firstWord(error));
      }
      if (isLiving) waits.push(performance.now() - at);
    }
    adding.delete(n);
  });
  await sleep(seconds * 1000);
  while ((adding.size || due.size) && performance.now() < Math.max(end, lastDone) + PATIENCE_MS) await sleep(20);
  for (const [n, at] of adding) {
    note(socketOf(n), 'unanswered');
    waits.push(performance.now() - at);
  }

  waits.sort((a, b) => a - b);
  const result = {
    done: ran.size,
    seconds: (Math.max(end, lastDone) - began) / 1000,
    p99_ms: waits[Math.floor(waits.length * 0.99)] ?? 0,
    longest_ms: waits.at(-1) ?? 0,
    errors,
    lost: due.size,
    doubled,
  };
  process.stdout.write(`${JSON.stringify(result)}\n`, () => process.exit());
}

if (process.argv[3]) work(process.argv[3]);
else produce();
