// Request handlers that share one ioredis connection to each node, for benches/queues.py. Prints `started`, and at the end a line of JSON.
// A request counts itself with a script, reads its session, and stores it.
const Redis = require('ioredis');

const { sockets, doomed, seconds, prefix, handlers, job } = JSON.parse(process.argv[2]);

async function main() {
  const connections = sockets.filter((path) => path !== doomed).map((path) => new Redis({ path }));
  for (const redis of connections) redis.defineCommand('count', { numberOfKeys: 1, lua: "return redis.call('INCR', KEYS[1])" });
  await Promise.all(connections.map((redis) => redis.ping()));
  console.log('started');
  const began = performance.now(), waits = [], errors = {};

  async function handle(_, n) {
    const redis = connections[n % connections.length];
    for (let at; (at = performance.now()) < began + seconds * 1000; ) {
      try {
        await redis.count(prefix + n);
        await redis.get(`${prefix}session:${n}`);
        await redis.set(`${prefix}session:${n}`, job, 'EX', 3600);
        waits.push(performance.now() - at);
      } catch (error) {
        const [word] = error.message.split(' ');
        errors[word] = (errors[word] ?? 0) + 1;
      }
    }
  }
  await Promise.all(Array.from({ length: handlers }, handle));

  waits.sort((a, b) => a - b);
  const result = {
    done: waits.length,
    seconds: (performance.now() - began) / 1000,
    p99_ms: waits[Math.floor(waits.length * 0.99)] ?? 0,
    longest_ms: waits.at(-1) ?? 0,
    errors,
  };
  process.stdout.write(`${JSON.stringify(result)}\n`, () => process.exit());
}

main();
