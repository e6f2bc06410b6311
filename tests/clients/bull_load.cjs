// `work` does jobs. `produce` hands in one for each number that it reads, and says whether that was acknowledged.
const readline = require("node:readline");

const Queue = require(`${process.env.NODE_PACKAGES}/node_modules/bull`);

const { hostname: host, port, username, password } = new URL(process.env.REDIS_URL);
const queue = new Queue("jobs", { redis: { host, port, username: decodeURIComponent(username), password } });
queue.on("error", (error) => console.error(error.message));

if (process.argv[2] === "work") {
  queue.process(2, ({ data: { number } }) => queue.client.rpush("done", number));
} else {
  readline.createInterface({ input: process.stdin }).on("line", (line) => {
    queue.add({ number: Number(line) }).then(() => console.log("ok"), () => console.log("failed"));
  });
}
