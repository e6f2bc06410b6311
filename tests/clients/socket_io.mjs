// Three Socket.IO servers, each beside a node of its own. Arguments: the last node's process, and the three URLs.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as pause } from "node:timers/promises";

import { createAdapter } from "@socket.io/redis-adapter";
import { createClient } from "redis";
import { Server } from "socket.io";
import { io } from "socket.io-client";

const [pid, ...urls] = process.argv.slice(2);

async function pod(url) {
  const connect = () => createClient({ url }).on("error", () => {}).connect();
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const publisher = await connect();
  const server = new Server(http, { adapter: createAdapter(publisher, await connect()) });
  const browser = io(`http://127.0.0.1:${http.address().port}`);
  await once(browser, "connect");
  return { server, browser, publisher };
}

async function allHear(pods) {
  for (const [n, { server }] of pods.entries()) {
    const heard = Promise.all(pods.map(({ browser }) => once(browser, "news")));
    server.emit("news", n);
    assert.deepEqual(await heard, pods.map(() => [n]));
  }
}

async function allCounted(pods) {
  for (const { server } of pods) {
    while ((await server.of("/").adapter.serverCount()) !== pods.length) await pause(50);
    assert.equal((await server.fetchSockets()).length, pods.length);
  }
}

const pods = await Promise.all(urls.map(pod));
await allCounted(pods);
await allHear(pods);

// A message is heard before its PUBLISH is answered. The adapter does not catch the error of one that is cut short, which would end all three servers.
await pods.pop().publisher.ping();
process.kill(Number(pid), "SIGKILL");
await allHear(pods);
await allCounted(pods);
process.exit(0);
