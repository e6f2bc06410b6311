// BullMQ's side of benches/cloud.py, whose `run_jobs` explains the settings. A worker with the argument `work`, and else the producers.
const { openSync, writeSync } = require('node:fs');
const { setImmediate: endOfTurn, setTimeout: sleep } = require('node:timers/promises');
const { Queue, Worker } = require('bullmq');
const Redis = require('ioredis');

const { urls, name, waits, concurrency, payload, starts, seconds, pause } = JSON.parse(process.env.SETTINGS);
const now = () => Number(process.hrtime.bigint()) / 1e9;

function fail(error) {
  console.error(error);
  process.exit(1);
}

// BullMQ has no setting for waits, and does its work by scripts. A wait holds up its connection,
// so the scripts of one turn of the event loop share one, which costs the peer least.
class WaitingRedis extends Redis {
  sendCommand(command, stream) {
    const reply = super.sendCommand(command, stream);
    if (!command.name.startsWith('eval')) return reply;
    this.sharedWait ??= endOfTurn().then(() => {
      this.sharedWait = null;
      return Promise.all(waits.map((wait) => this.call(...wait.split(' '))));
    });
    return Promise.all([reply, this.sharedWait]).then(([result]) => result);
  }
}

const connect = (url) => new (waits.length ? WaitingRedis : Redis)(url, { maxRetriesPerRequest: null }).on('error', fail);

async function work() {
  const file = openSync(starts, 'a');
  async function run({ data }) {
    const started = now();
    if (data.payload !== payload) throw new Error(`job ${data.number} has the wrong payload`);
    writeSync(file, `${data.number} ${data.added} ${started}\n`);
  }
  const worker = new Worker(name, run, { connection: connect(urls[0]), concurrency });
  await worker.on('error', fail).on('failed', (_, error) => fail(error)).waitUntilReady();
  console.log('ready');
}

async function produce() {
  const open = (url) => new Queue(name, { connection: connect(url) }).on('error', fail);
  const producers = Array.from({ length: concurrency }, () => urls.map(open));
  await Promise.all(producers.flat().map((queue) => queue.waitUntilReady()));
  const end = now() + seconds;
  let count = 0;
  async function add(queues, first) {
    for (let turn = first; now() < end; turn++) {
      await queues[turn % queues.length].add('job', { number: ++count, added: now(), payload }, { removeOnComplete: true });
      if (pause) await sleep(1000 * pause * (0.5 + Math.random()));
    }
  }
  await Promise.all(producers.map(add));
  process.stdout.write(`${count}\n`, () => process.exit());
}

(process.argv[2] === 'work' ? work() : produce()).catch(fail);
