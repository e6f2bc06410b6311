// BullMQ and expiring sessions at a fixed pace, for benches/soak.py. Prints a line of JSON for each sample, and one with totals.
// No call waits for the one before, so a stall counts for every call that it delays.
const { randomBytes } = require('node:crypto');
const { setTimeout: sleep } = require('node:timers/promises');
const { Queue, Worker } = require('bullmq');
const Redis = require('ioredis');

const PATIENCE_MS = 90_000;
const { urls, seconds, samples, jobs, sessions, lifetime, job } = JSON.parse(process.argv[2]);
const empty = () => ({ add: [], job: [], set: [], get: [], errors: [] });
let news = empty(), unanswered = 0, added = 0, doubled = 0;
const due = new Set(), ran = new Set(), done = new Set();
const note = (error) => news.errors.push(error.message);

async function timed(kind, call) {
  const began = performance.now();
  unanswered++;
  try {
    return await call();
  } finally {
    unanswered--;
    news[kind].push(performance.now() - began);
  }
}

async function run({ data }) {
  if (ran.has(data.n)) doubled++;
  ran.add(data.n);
  if (data.job !== job) throw new Error('a job has the wrong data');
}

function complete({ data }) {
  done.add(data.n);
  due.delete(data.n);
  if (!data.delay) news.job.push(performance.now() - data.at);
}

const streams = { events: { maxLen: 1000 } };
const queues = urls.map((url) => new Queue('jobs', { connection: { url }, streams }).on('error', note));
const clients = urls.map((url) => new Redis(url).on('error', note));
const workers = urls.map((url) =>
  new Worker('jobs', run, { connection: { url }, concurrency: 4 })
    .on('completed', complete)
    .on('error', note)
    .on('failed', (_, error) => note(error)),
);

async function addJob(n) {
  const delay = n % 9 ? 0 : 1000, data = { n, job, delay, at: performance.now() };
  await timed('add', () => queues[n % urls.length].add('job', data, { delay, removeOnComplete: 100 }));
  added++;
  if (!done.has(n)) due.add(n);
}

async function addSession(n) {
  const key = `session:${randomBytes(16).toString('hex')}`, value = randomBytes(192).toString('base64');
  const expires = performance.now() + lifetime * 1000;
  await timed('set', () => clients[n % urls.length].set(key, value, 'EX', lifetime));
  const found = await timed('get', () => clients[(n + 1) % urls.length].get(key));
  if (found !== value && performance.now() < expires) throw new Error('another observer did not find a session');
}

async function sample() {
  console.log(JSON.stringify({ ...news, waiting: due.size }));
  news = empty();
}

async function pace(count, act) {
  const began = performance.now();
  for (let n = 1; n <= count; n++) {
    const early = began + (n * seconds * 1000) / count - performance.now();
    if (early > 0) await sleep(early);
    act(n).catch(note);
  }
}

async function main() {
  await Promise.all([...queues, ...workers].map((each) => each.waitUntilReady()));
  console.log('started');
  await Promise.all([pace(jobs * seconds, addJob), pace(sessions * seconds, addSession), pace(samples, sample)]);
  const end = performance.now() + PATIENCE_MS;
  while ((unanswered || due.size) && performance.now() < end) await sleep(20);
  const totals = { added, lost: due.size, doubled, unanswered, errors: news.errors };
  process.stdout.write(`${JSON.stringify(totals)}\n`, () => process.exit());
}

main();
