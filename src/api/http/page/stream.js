/* A stream: its entries, the newest first, and its groups. It is changed as the JSON that the node makes of it. */

const NEW_STREAM = '{"entries":[{"id":"1-0","fields":[["field","value"]]}]}';

function textTable(heads, rows) {
  const line = (kind) => (cells) => element("tr", {}, ...cells.map((cell) => element(kind, {}, String(cell))));
  const table = element("table", {}, element("thead", {}, line("th")(heads)), element("tbody", {}, ...rows.map(line("td"))));
  return element("div", { className: "elements" }, table);
}

function shownDatum(datum) {
  const text = isPlain(datum) ? datum : toHex(bytesOf(datum).subarray(0, ELEMENT_SHOWN_BYTES_MAX));
  return text.length > ELEMENT_SHOWN_BYTES_MAX ? text.slice(0, ELEMENT_SHOWN_BYTES_MAX) + "…" : text;
}

/* `view` is as for the other collections. */
function streamInput(stored, view, onEdit) {
  const json = stringInput(stored ?? utf8(NEW_STREAM), onEdit);
  if (!stored) return json;
  const { entries, groups } = JSON.parse(textOf(stored)), page = element("div"), note = element("span", { className: "soft note grow" });
  const turn = (by) => () => show(view.from + by * ELEMENTS_PER_PAGE);
  const newer = button("Newer", turn(-1)), older = button("Older", turn(1));
  const entryRow = ({ id, fields }) => [id, fields.map((pair) => pair.map(shownDatum).join(": ")).join(", ")];
  const groupRow = ({ name, last_delivered_id, consumers }) =>
    [shownDatum(name), last_delivered_id, consumers.length, consumers.reduce((sum, { pending }) => sum + pending.length, 0)];
  function show(from) {
    view.from = from < entries.length ? from : 0;
    const shown = entries.slice(Math.max(entries.length - view.from - ELEMENTS_PER_PAGE, 0), entries.length - view.from).reverse();
    page.replaceChildren(textTable(["id", "fields"], shown.map(entryRow)));
    newer.hidden = older.hidden = entries.length <= ELEMENTS_PER_PAGE;
    newer.disabled = view.from === 0;
    older.disabled = view.from + shown.length >= entries.length;
    note.textContent = `${entries.length.toLocaleString("en")} ${entries.length === 1 ? "entry" : "entries"}`;
  }
  show(view.from);
  const node = element("div", { className: "field" }, page);
  node.append(element("div", { className: "row" }, button("Edit as JSON", () => node.replaceChildren(json.node)), note, newer, older));
  if (groups.length) node.append(textTable(["group", "last delivered", "consumers", "pending"], groups.slice(0, ELEMENTS_PER_PAGE).map(groupRow)));
  return { ...json, node };
}
