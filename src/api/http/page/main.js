/* The lists of shards, keys and changes, and what ties the page together. */

const KEYS_PER_PAGE = 100;
const SHARDS_SHOWN_MAX = 200;
const CHANGES_SHOWN_MAX = 50;
const REFRESH_PAUSE_MS = 400;
/* A node counts every shard's keys for that list. */
const SHARDS_PAUSE_MS = 15000;

/* `afters` has the key after which each page up to the shown one begins; `next` is that of the page behind it. */
const place = { shard: "", prefix: "", afters: [""], next: null };
let shards = [], changes = [], watching = null, listings = 0;

/* Shows why something could not be read. */
function report(problem) {
  banner("problem", problem.message, "bad");
  if (problem.status !== 401 || !at("login").hidden) return;
  at("login").hidden = false;
  at("token").focus();
}

function item(name, note, isCurrent, onclick) {
  const parts = [element("span", { className: "grow code" }, ...visible(name)), element("span", { className: "soft note" }, note)];
  const made = element("button", { type: "button", ariaCurrent: String(isCurrent), onclick }, ...parts);
  return Object.assign(element("li", {}, made), { name });
}

/* Leaves the items that are the same, so that a live update takes neither the focus nor a click. */
function showItems(id, items) {
  const list = at(id);
  const before = new Map([...list.children].map((one) => [one.name, one]));
  const wanted = items.map((one) => {
    const old = before.get(one.name);
    if (!old) return one;
    old.firstChild.lastChild.firstChild.data = one.firstChild.lastChild.textContent;
    old.firstChild.ariaCurrent = one.firstChild.ariaCurrent;
    return old;
  });
  for (const old of before.values()) if (!wanted.includes(old)) old.remove();
  wanted.forEach((one, n) => list.children[n] === one || list.insertBefore(one, list.children[n] ?? null));
}

function showShards() {
  const filter = at("shard-filter").value.trim(), found = shards.filter(({ name }) => name.includes(filter));
  const line = ({ name, keys }) => item(name, count(keys, "key"), name === place.shard, () => go({ shard: name }));
  showItems("shards", found.slice(0, SHARDS_SHOWN_MAX).map(line));
  const more = found.length > SHARDS_SHOWN_MAX ? `${found.length - SHARDS_SHOWN_MAX} more: type to narrow them down.` : "";
  at("shards-note").textContent = found.length ? more : "None here. Type org/namespace and press Enter to open any shard.";
}

async function loadShards() {
  shards = (await getJson("shards")).shards.map(({ org, namespace, keys }) => ({ name: `${org}/${namespace}`, keys }));
  showShards();
}

async function loadKeys() {
  const { shard, prefix, afters } = place, listing = ++listings;
  if (!shard) return;
  const page = await getJson("kv/" + shardPath(shard), { prefix, after: afters.at(-1), limit: KEYS_PER_PAGE, describe: true });
  if (listing !== listings) return;
  place.next = page.next;
  const facts = ({ type = "string", expires }) =>
    [TYPE_NAMES[type] ?? type, expires && "expires " + moment(dateOf(expires))].filter(Boolean).join(" · ");
  const line = (row) => item(row.key, facts(row), row.key === opened?.key, () => go({ ...place, key: row.key }));
  showItems("keys", page.items.map(line));
  at("keys-note").textContent = afters.length > 1 || page.next ? "Page " + afters.length : count(page.items.length, "key");
  at("previous").disabled = afters.length === 1;
  at("next").disabled = !page.next;
}

function turnPage(afters) {
  Object.assign(place, { afters, next: null });
  at("next").disabled = at("previous").disabled = true;
  loadKeys().then(() => at("keys").scrollTo(0, 0), report);
}

function showChanges() {
  showItems("changes", changes.map(({ key, what, date }) => item(key, `${what} ${moment(date)}`, false, () => go({ ...place, key }))));
  at("changes-note").hidden = changes.length > 0;
}

const soon = {
  shards: throttled(SHARDS_PAUSE_MS, () => loadShards().catch(report)),
  keys: throttled(REFRESH_PAUSE_MS, () => loadKeys().catch(report)),
  key: throttled(REFRESH_PAUSE_MS, () => refreshKey().catch(report)),
  changes: throttled(REFRESH_PAUSE_MS, showChanges),
};

function onChange(event, { key, reason }) {
  if (key === opened?.key) soon.key();
  if (!key.startsWith(place.prefix)) return;
  const change = { key, what: event === "put" ? "written" : reason ?? "deleted", date: new Date() };
  changes = [change, ...changes.filter((old) => old.key !== key)].slice(0, CHANGES_SHOWN_MAX);
  soon.changes();
  soon.keys();
  soon.shards();
}

function showLive(text, kind) {
  Object.assign(at("live"), { textContent: text, className: "pill " + kind, hidden: !text });
}

/* One watch covers the list and the open key. A browser has six connections to a node, so a hidden tab gives its own back. */
function watch() {
  const wanted = [...place.prefix], key = [...(opened?.key ?? place.prefix)];
  const differs = wanted.findIndex((char, n) => char !== key[n]);
  const prefix = wanted.slice(0, differs < 0 ? undefined : differs).join("");
  const name = place.shard && !document.hidden ? JSON.stringify([place.shard, prefix, token]) : null;
  if (name === watching?.name) return;
  watching?.end.abort();
  watching = { name, end: new AbortController() };
  showLive(name ? "connecting" : "", "wait");
  if (!name) return;
  follow(place.shard, prefix, watching.end.signal, {
    onChange,
    onLive: () => showLive("live", "good"),
    onGap() {
      if (at("login").hidden) banner("problem", "");
      soon.keys();
      soon.key();
    },
    onLost(problem, isRefused) {
      showLive(isRefused ? "" : "reconnecting", "wait");
      if (isRefused) watching = null;
      if (problem instanceof Problem) report(problem);
    },
  });
}

/* The address names what is shown, behind its #: that part reaches no server and no log. */
const addressed = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

function remember() {
  const named = Object.entries({ shard: place.shard, prefix: place.prefix, key: opened?.key }).filter(([, value]) => value);
  history.replaceState(null, "", "#" + new URLSearchParams(named));
  for (const one of at("keys").children) one.firstChild.ariaCurrent = String(one.name === opened?.key);
  watch();
}

function search(prefix) {
  if (at("prefix").value !== prefix) at("prefix").value = prefix;
  place.prefix = prefix;
  changes = [];
  showChanges();
  turnPage([""]);
}

/* Shows a shard, and in it a key: null for a new one, undefined for none. */
function go({ shard, prefix = "", key }) {
  if (!/^[^/.][^/]*\/[^/.][^/]*$/.test(shard)) return report(new Error("A shard is named org/namespace, as in acme/orders."));
  if (!mayLeave()) return remember();
  banner("problem", "");
  closeKey();
  if (shard !== place.shard || prefix !== place.prefix) {
    place.shard = shard;
    at("keys").replaceChildren();
    at("keys-title").textContent = shard;
    at("new").disabled = false;
    showShards();
    search(prefix);
  }
  if (key !== undefined) openKey(shard, key).then(() => at("editor").scrollIntoView({ block: "nearest" }), report);
  remember();
}

async function begin() {
  const named = addressed();
  if (named.shard && !place.shard) go(named);
  await loadShards();
  // Where Redis clients and the command line write unless told otherwise.
  if (!place.shard) go({ shard: shards[0]?.name ?? "_/default" });
}

async function afterWrite(isWritten) {
  if (!isWritten) return;
  remember();
  await Promise.all([loadKeys(), loadShards()]).catch(report);
}

at("login").onsubmit = (event) => {
  event.preventDefault();
  const typed = at("token").value.trim();
  if (/[^!-~]/.test(typed)) return report(new Error("A token has only visible ASCII characters, and no spaces."));
  token = typed;
  at("token").value = "";
  at("login").hidden = true;
  banner("problem", "");
  // Nothing stays that only the token before could read, but for the user's own typing.
  if (!opened?.isEdited) closeKey();
  shards = [];
  at("keys").replaceChildren();
  showShards();
  search(place.prefix);
  const { key } = addressed();
  if (key && !opened && place.shard) go({ ...place, key });
  watch();
  begin().catch(report);
};
at("ask-token").onclick = () => {
  at("login").hidden = !at("login").hidden;
  at("token").focus();
};
at("reload-shards").onclick = () => loadShards().catch(report);
at("shard-filter").oninput = showShards;
at("shard-form").onsubmit = (event) => {
  event.preventDefault();
  go({ shard: at("shard-filter").value.trim() });
};
at("prefix").oninput = throttled(150, () => {
  search(at("prefix").value);
  remember();
});
at("next").onclick = () => turnPage([...place.afters, place.next]);
at("previous").onclick = () => turnPage(place.afters.slice(0, -1));
at("new").onclick = () => {
  go({ ...place, key: null });
  at("name").focus();
};
at("type").append(...Object.entries(TYPE_NAMES).map(([type, name]) => new Option(name, type)));
at("type").onchange = () => mayLeave() ? fill(null) : (at("type").value = opened.type);
at("expiry").onchange = at("ttl").oninput = onEdit;
at("save").onclick = () => saveOver(opened.stored).then(afterWrite);
at("mine").onclick = () => saveOver(opened.rival).then(afterWrite);
at("delete").onclick = () => deleteKey().then(afterWrite);
at("revert").onclick = at("theirs").onclick = () => {
  banner("outcome", "");
  fill(opened.rival === undefined ? opened.stored : opened.rival);
};
onhashchange = () => {
  const named = addressed();
  if (named.shard) go(named);
};
onbeforeunload = (event) => {
  if (opened?.isEdited) event.preventDefault();
};
document.onvisibilitychange = watch;
// Back from a terminal, where a first key may have made a shard.
onfocus = () => at("login").hidden && soon.shards();
setInterval(showFacts, 1000);
at("where").textContent = "keys at " + location.host;
begin().catch(report);
