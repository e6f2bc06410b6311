/* The node's HTTP interface. */

const ANSWER_WITHIN_MS = 60000;
/* A node says something every five seconds. */
const SILENCE_MS_MAX = 20000;
const RECONNECT_AFTER_MS = 1000;
/* No key has a NUL, so a snapshot of this prefix is empty. */
const NO_KEY_PREFIX = "\0";
const STALE_NOTE = "No majority of the voters answers. What you see comes from this node's copy, and may be stale.";

/* In memory alone: what a browser stores for localhost, the next program on this port could read. */
let token = "";

class Problem extends Error {
  constructor({ status, title, detail, written }) {
    super(detail ?? title);
    Object.assign(this, { status, written });
  }
}

const shardPath = (shard) => shard.split("/").map(encodeURIComponent).join("/");

async function send(path, query, options, condition) {
  const isOfKeys = /^(kv|batch)\//.test(path);
  const headers = { ...condition, ...(token ? { authorization: "Bearer " + token } : {}) };
  if (options?.body) headers["content-type"] = "application/json";
  const signal = AbortSignal.timeout(ANSWER_WITHIN_MS);
  const target = `/v1/${path}?${new URLSearchParams(query)}`;
  const response = await fetch(target, { cache: "no-store", credentials: "omit", headers, signal, ...options }).catch(() => {
    throw new Problem({ detail: "The node does not answer.", written: "unknown" });
  });
  if (isOfKeys && (response.ok || response.status === 404)) banner("stale", response.headers.has("outrigger-stale") ? STALE_NOTE : "", "bad");
  if (response.ok) return response;
  const unread = { status: response.status, title: `The answer was ${response.status}.`, written: "unknown" };
  throw new Problem(await response.json().catch(() => unread));
}

const getJson = async (path, query) => (await send(path, query)).json();

/* One operation, as a batch: there the key is in the body. In a path, browsers would resolve the keys "." and "..". */
async function operate(shard, operation, query) {
  const response = await send("batch/" + shardPath(shard), query, { method: "POST", body: JSON.stringify({ ops: [operation] }) });
  const [result] = (await response.json()).results;
  if (result.status >= 400) throw new Problem(result);
  return result;
}

/* A batch takes no collection of more than value_size_max. A request of its own does, where the key can stand in a path. */
async function carryOut(shard, operation) {
  try {
    await operate(shard, operation);
  } catch (problem) {
    const { key, value, if_upd, if_absent, ...query } = operation.put ?? {};
    if (problem.status !== 413 || (query.type ?? "string") === "string" || key === "." || key === "..") throw problem;
    const condition = if_absent ? { "if-none-match": "*" } : { "if-match": `"${if_upd}"` };
    await send(`kv/${shardPath(shard)}/${encodeURIComponent(key)}`, query, { method: "PUT", body: fromBase64(value) }, condition);
  }
}

/* Null where the key has no value. */
async function readKey(shard, key, consistency) {
  try {
    const { type = "string", value, upd, expires } = await operate(shard, { get: { key } }, { consistency });
    return { type, bytes: fromBase64(value), upd, expires };
  } catch (problem) {
    if (problem.status === 404) return null;
    throw problem;
  }
}

/* The events of one watch, and {} once it has begun. An EventSource could not show a token. */
async function* events(shard, query, signal) {
  const ended = new AbortController();
  const watchdog = () => setTimeout(() => ended.abort(), SILENCE_MS_MAX);
  let timer = watchdog(), rest = "", event = {};
  try {
    const response = await send("watch/" + shardPath(shard), query, { signal: AbortSignal.any([signal, ended.signal]) });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    yield {};
    for (let piece; !(piece = await reader.read()).done;) {
      clearTimeout(timer);
      timer = watchdog();
      const lines = piece.value.split("\n");
      lines[0] = rest + lines[0];
      rest = lines.pop();
      for (const line of lines) {
        const colon = line.indexOf(":");
        if (colon > 0) event[line.slice(0, colon)] = line.slice(colon + 1).trimStart();
        if (line) continue;
        if (event.event === "error") throw new Problem(JSON.parse(event.data));
        yield event;
        event = {};
      }
      // Input and painting go first, however fast changes come.
      await pause(0);
    }
  } finally {
    clearTimeout(timer);
    ended.abort();
  }
}

/* The id of this moment, from which a watch goes on without first sending every row and value of its prefix. */
async function presentId(shard, signal) {
  for await (const { event, id } of events(shard, { prefix: NO_KEY_PREFIX }, signal)) {
    if (event === "snapshot-end") return id;
  }
  throw new Problem({ detail: "The watch ended early." });
}

/* Tells of changes until `signal` ends it. `onGap` says that some may have been missed: what is shown has to be read again. */
async function follow(shard, prefix, signal, { onLive, onLost, onGap, onChange }) {
  let since = null;
  while (!signal.aborted) {
    try {
      if (!since) {
        since = await presentId(shard, signal);
        onGap();
      }
      for await (const { event, id, data } of events(shard, { prefix, since }, signal)) {
        if (signal.aborted) return;
        // The node has restarted, or has forgotten that moment.
        if (event === "snapshot") {
          since = null;
          break;
        }
        since = id ?? since;
        if (event) onChange(event, JSON.parse(data));
        else onLive();
      }
    } catch (problem) {
      if (signal.aborted) return;
      since = null;
      // Only another token helps, and that begins a new watch.
      const isRefused = problem.status === 401 || problem.status === 403;
      onLost(problem, isRefused);
      if (isRefused) return;
    }
    await pause(RECONNECT_AFTER_MS);
  }
}
