/* One key: shown, followed and changed. Every write is on the condition of the version that the user has seen. */

/* The open key, or null:
   key      null until a new key is saved
   stored   what the inputs were filled from; null where there was no value
   rival    what another client has left since; undefined where none has
   reads    counts reads and writes, so that a late answer is not taken for the latest */
let opened = null;

const mayLeave = () => !opened?.isEdited || confirm("Drop the changes that are not saved?");

function closeKey() {
  opened = null;
  at("editor").hidden = true;
  at("value").replaceChildren();
}

async function openKey(shard, key) {
  closeKey();
  opened = { shard, key, reads: 0, view: { from: 0, filter: "" } };
  banner("outcome", "");
  at("name").value = "";
  if (key === null) fill(null);
  else await refreshKey();
}

/* Notes focus, caret and scrolling, and returns what puts them back: a key that changes all the time must stay readable. */
function readersPlace(root) {
  const parts = () => [...root.querySelectorAll(".elements, input, textarea")];
  const before = parts(), tops = before.map((part) => part.scrollTop), focused = before.indexOf(document.activeElement);
  const { selectionStart, selectionEnd } = before[focused] ?? {};
  return () => parts().forEach((part, n) => {
    if (n === focused) {
      part.focus({ preventScroll: true });
      if (typeof part.selectionStart === "number") part.setSelectionRange(selectionStart, selectionEnd);
    }
    if (tops[n]) part.scrollTop = tops[n];
  });
}

function fill(stored) {
  const isNew = opened.key === null, type = stored?.type ?? at("type").value;
  const putBack = readersPlace(at("value"));
  // A type without a table of its own is shown as the JSON that the node makes of it.
  const input = COLUMNS[type] ? collectionInput(type, stored?.bytes, opened.view, onEdit)
    : type === "stream" ? streamInput(stored?.bytes, opened.view, onEdit) : stringInput(stored?.bytes, onEdit);
  Object.assign(opened, { stored, type, input, rival: undefined, isEdited: false });
  at("key").replaceChildren(...(isNew ? ["New key"] : visible(opened.key)));
  at("value").replaceChildren(input.node);
  at("expiry").value = stored?.expires ? "keep" : "never";
  at("expiry").options[0].hidden = !stored?.expires;
  at("naming").hidden = !isNew;
  at("value").hidden = at("actions").hidden = !isNew && !stored;
  at("editor").hidden = false;
  showState();
  putBack();
}

function onEdit() {
  opened.isEdited = true;
  banner("outcome", "");
  showState();
}

function showFacts() {
  if (!opened?.input) return;
  const { key, stored } = opened;
  if (!stored) return void (at("facts").textContent = key === null ? "" : "This key has no value.");
  const left = stored.expires && timeSpan((dateOf(stored.expires) - Date.now()) / 1000);
  const facts = [TYPE_NAMES[stored.type] ?? stored.type, stored.type === "string" && size(stored.bytes.length)];
  facts.push(left ? "expires in " + left : "never expires", "version " + stored.upd);
  at("facts").textContent = facts.filter(Boolean).join(" · ");
}

function showState() {
  const { key, stored, rival, isEdited, isWriting } = opened, hasRival = rival !== undefined;
  showFacts();
  at("ttl").hidden = at("expiry").value !== "after";
  at("conflict").hidden = !hasRival;
  at("conflict-text").textContent = rival
    ? "This key was changed while you were editing. Your changes are not saved."
    : "This key was deleted or has expired while you were editing. Your changes are not saved.";
  at("save").disabled = isWriting || hasRival || !(isEdited || key === null);
  at("revert").disabled = isWriting || !isEdited;
  at("delete").disabled = isWriting || hasRival;
  at("delete").hidden = at("revert").hidden = !stored;
  // What is typed during a save would be lost to its result.
  at("value").inert = at("naming").inert = at("conflict").inert = at("expiry").disabled = at("ttl").disabled = Boolean(isWriting);
}

/* Reads the open key again. What the user has typed stays. */
async function refreshKey(consistency = "fresh") {
  const mine = opened;
  if (!mine || mine.key === null || mine.isWriting) return;
  const read = ++mine.reads;
  const found = await readKey(mine.shard, mine.key, consistency);
  const isShown = mine.input && at("naming").hidden && found?.upd === mine.stored?.upd;
  if (mine !== opened || read !== mine.reads || isShown) return;
  if (!mine.isEdited) return fill(found);
  mine.rival = found;
  showState();
}

/* Carries out what `make` returns. True where it was written. */
async function write(make, done) {
  const mine = opened;
  let isWritten = false, problem;
  Object.assign(mine, { isWriting: true, reads: mine.reads + 1 });
  banner("outcome", "");
  showState();
  try {
    const operation = await make();
    await carryOut(mine.shard, operation);
    Object.assign(mine, { key: (operation.put ?? operation.del).key, isEdited: false });
    isWritten = true;
  } catch (error) {
    problem = error;
  }
  mine.isWriting = false;
  if (mine !== opened) {
    if (problem) banner("problem", "A change of the key that was open before has failed: " + problem.message, "bad");
    return isWritten;
  }
  // Where this fails too, the watch reads the key again once the node is back.
  await refreshKey(problem?.status === 412 ? "quorum" : "fresh").catch(() => {});
  if (mine !== opened) return isWritten;
  showState();
  banner("outcome", isWritten ? done : failure(problem, mine), isWritten ? "good" : "bad");
  return isWritten;
}

function failure(problem, { key }) {
  if (problem.written === "unknown") return "It is unknown whether this was written. " + problem.message;
  if (problem.status !== 412) return "Nothing was written: " + problem.message;
  return "Nothing was written: " + (key === null ? "there is such a key already." : "the key has changed meanwhile.");
}

/* Writes the inputs over the version `seen`, or where that is null over no value. */
function saveOver(seen) {
  return write(async () => {
    const { input } = opened, put = { key: opened.key ?? at("name").value, type: opened.type };
    const lifetime = { keep: { keep_ttl: true }, after: { ttl: at("ttl").value.trim() }, never: {} }[at("expiry").value];
    if (!seen && lifetime.keep_ttl) throw new Error("the key is gone, so there is no expiry to keep; choose another.");
    await input.fileRead?.();
    put.value = toBase64(input.bytes());
    return { put: { ...put, ...lifetime, ...(seen ? { if_upd: seen.upd } : { if_absent: true }) } };
  }, "Saved.");
}

async function deleteKey() {
  const { key, stored } = opened;
  return confirm("Delete this key on all nodes?") && write(() => ({ del: { key, if_upd: stored.upd } }), "Deleted.");
}
