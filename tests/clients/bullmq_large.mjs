// BullMQ with the largest job, and with more jobs than earlier releases could drain. The arguments are the URLs of nodes.
import assert from "node:assert/strict";
import { once } from "node:events";

import { Queue, Worker } from "bullmq";

const [here, there] = process.argv.slice(2).map((url) => ({ connection: { url } }));
const text = "x".repeat(8 * 1024 * 1024 - 16);
await new Queue("large", here).add("length", { text }, { attempts: 2 });
const measure = async ({ data, attemptsMade }) => (attemptsMade ? data.text.length : assert.fail("on purpose"));
const [, length] = await once(new Worker("large", measure, { ...there, lockDuration: 600_000 }), "completed");
assert.equal(length, text.length);

const queue = new Queue("many", here);
const count = Number(process.env.DRAINED_JOBS ?? 3_000);
await queue.addBulk(Array.from({ length: count }, (_, number) => ({ name: "note", data: { number } })));
assert.equal(await queue.count(), count);
await queue.drain();
assert.deepEqual([await queue.count(), await queue.getJob(`${count}`)], [0, undefined]);
process.exit(0);
