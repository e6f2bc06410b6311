// With a number, hands in that many jobs. Without, does jobs.
const { Queue, Worker } = require(`${process.env.NODE_PACKAGES}/node_modules/bullmq`);
const Redis = require(`${process.env.NODE_PACKAGES}/node_modules/ioredis`);

const connection = { url: process.env.REDIS_URL };

if (process.argv[2]) {
  const queue = new Queue("jobs", { connection });
  const jobs = [...Array(Number(process.argv[2])).keys()].map((number) => ({ name: "note", data: { number } }));
  queue.addBulk(jobs).then(() => queue.close());
} else {
  const client = new Redis(connection.url);
  new Worker("jobs", ({ data }) => client.hincrby("done", data.number, 1), { connection });
}
