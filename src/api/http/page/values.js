/* The inputs for a value of each type. Each gives { node, bytes() }; bytes() throws where what was typed is no value. */

const ELEMENTS_PER_PAGE = 50;
/* A browser takes seconds to lay out megabytes. Beyond these, the beginning is shown until all is asked for. */
const SHOWN_BYTES_MAX = 32 * 1024;
const ELEMENT_SHOWN_BYTES_MAX = 1024;
/* Beyond this many characters a value is changed through a file. */
const EDITED_CHARS_MAX = 1100 * 1024;
/* What no node takes in a batch. */
const FILE_BYTES_MAX = 12 * 1024 * 1024;

const COLUMNS = { hash: ["field", "value"], list: ["element"], set: ["member"], zset: ["member", "score"] };
const TYPE_NAMES = { string: "string", hash: "hash", list: "list", set: "set", zset: "sorted set", stream: "stream" };

/* A text area would turn \r into \n, and hide other control characters. */
const isPlain = (datum) => typeof datum === "string" && !/[\0-\x08\x0b-\x1f\x7f]/.test(datum);

/* A cell is { datum } until it is typed in, and { typed, format } from then on. So what is not touched is saved byte for byte. */
function cellDatum({ datum, typed, format }) {
  if (typed === undefined) return datum;
  return format === "hex" ? datumOf(fromHex(typed)) : typed;
}

function cellField(cell, { label, rows, shownMax, onEdit }) {
  const area = element("textarea", { ariaLabel: label, rows, spellcheck: false });
  const format = element("select", { ariaLabel: "Format of " + label }, new Option("text"), new Option("hex"));
  const showAll = button("", () => show(Infinity), { hidden: true });
  function show(max) {
    cell.format ??= isPlain(cell.datum) ? "text" : "hex";
    format.value = cell.format;
    if (cell.typed !== undefined) return void (area.value = cell.typed);
    const bytes = bytesOf(cell.datum), isHex = cell.format === "hex", isCut = bytes.length > max;
    area.value = isHex ? toHex(bytes.subarray(0, max)) : cell.datum.slice(0, max);
    area.readOnly = isCut;
    showAll.hidden = !isCut;
    showAll.disabled = bytes.length * (isHex ? 3 : 1) > EDITED_CHARS_MAX;
    showAll.textContent = showAll.disabled ? `The first ${size(max)} of ${size(bytes.length)}` : `Edit all ${size(bytes.length)}`;
  }
  area.oninput = () => {
    cell.typed = area.value;
    onEdit();
  };
  format.onchange = () => {
    try {
      const datum = cellDatum(cell);
      if (format.value === "text" && !isPlain(datum)) throw new Error("These bytes are not plain text.");
      Object.assign(cell, { datum, typed: undefined, format: format.value });
    } catch (error) {
      banner("outcome", error.message, "bad");
    }
    show(shownMax);
  };
  show(shownMax);
  const tools = element("div", { className: "row" }, format, showAll);
  return { node: element("div", { className: "field" }, area, tools), tools };
}

function download(bytes) {
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  element("a", { href, download: "value" }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

function stringInput(stored, onEdit) {
  let cell, reading;
  const node = element("div"), bytes = () => bytesOf(cellDatum(cell));
  const file = element("input", { type: "file", hidden: true });
  const failing = (work) => () => Promise.resolve().then(work).catch((error) => banner("outcome", error.message, "bad"));
  function show(value) {
    cell = { datum: datumOf(value) };
    const field = cellField(cell, { label: "value", rows: 12, shownMax: SHOWN_BYTES_MAX, onEdit });
    field.tools.append(button("Download", failing(() => download(bytes()))), button("From a file", () => file.click()), file);
    node.replaceChildren(field.node);
  }
  const read = failing(async () => {
    const [chosen] = file.files;
    if (chosen.size > FILE_BYTES_MAX) throw new Error(`This page saves ${size(FILE_BYTES_MAX)} at most: use outrigger put.`);
    onEdit();
    show(new Uint8Array(await chosen.arrayBuffer()));
    file.value = "";
  });
  file.onchange = () => (reading = read());
  show(stored ?? new Uint8Array());
  return { node, bytes, fileRead: () => reading };
}

/* The fields of a JSON object in their order. JSON.parse would put those first that look like numbers. */
function orderedPairs(json) {
  const pieces = [];
  let depth = 0, isQuoted = false, from = 1;
  for (let n = 1; n < json.length - 1; n++) {
    const char = json[n];
    if (char === "\\") n++;
    else if (char === '"') isQuoted = !isQuoted;
    else if (isQuoted) continue;
    else if (char === "{") depth++;
    else if (char === "}") depth--;
    else if (char === ":" && depth === 0) {
      pieces.push(json.slice(from, n));
      from = n + 1;
    }
  }
  const flat = JSON.parse(`[${[...pieces, json.slice(from, -1)].join(",")}]`);
  return Array.from({ length: flat.length / 2 }, (_, n) => flat.slice(2 * n, 2 * n + 2));
}

function rowsOf(type, bytes) {
  const json = textOf(bytes);
  if (type === "hash") return json.startsWith("{") ? orderedPairs(json) : JSON.parse(json);
  return JSON.parse(json).map((one) => type === "zset" ? [one.member, one.score] : [one]);
}

function collectionBytes(type, rows) {
  if (!rows.length) throw new Error(`A ${TYPE_NAMES[type]} is never empty: add an element, or delete the key.`);
  const data = rows.map((row) => row.map(cellDatum)), seen = new Set();
  for (const [name] of type === "list" ? [] : data) {
    const shown = JSON.stringify(name);
    if (seen.has(shown)) throw new Error(`The ${COLUMNS[type][0]} ${shown.slice(0, 80)} stands twice.`);
    seen.add(shown);
  }
  const shape = { hash: (row) => row, zset: ([member, score]) => ({ member, score: score.trim() }) }[type];
  return utf8(JSON.stringify(data.map(shape ?? (([one]) => one))));
}

function elementCell(cell, label, onEdit) {
  /* A field that expires has a third cell, which is saved as it is. */
  if (label === undefined) return element("td", { className: "narrow soft note" }, new Date(cell.datum).toLocaleString());
  if (label !== "score") return element("td", {}, cellField(cell, { label, rows: 1, shownMax: ELEMENT_SHOWN_BYTES_MAX, onEdit }).node);
  const input = element("input", { ariaLabel: label, className: "code", value: cellDatum(cell) });
  input.oninput = () => {
    cell.typed = input.value;
    onEdit();
  };
  return element("td", { className: "score" }, input);
}

/* `view` is { from, filter }: the caller keeps it, so that a live update leaves the reader where they were. */
function collectionInput(type, stored, view, onEdit) {
  const columns = COLUMNS[type], blank = () => columns.map((name) => ({ datum: name === "score" ? "0" : "" }));
  const rows = stored ? rowsOf(type, stored).map((row) => row.map((datum) => ({ datum }))) : [blank()];
  const hasTimes = rows.some((row) => row.length > columns.length), width = columns.length + hasTimes;
  const body = element("tbody"), note = element("span", { className: "soft note grow" });
  const filter = element("input", { type: "search", ariaLabel: "Filter", placeholder: "Elements that contain…", value: view.filter });
  const turn = (by) => () => show(view.from + by * ELEMENTS_PER_PAGE);
  const earlier = button("Earlier", turn(-1)), later = button("Later", turn(1));
  function insert(place) {
    rows.splice(place, 0, blank());
    filter.value = "";
    show(place - place % ELEMENTS_PER_PAGE);
    body.rows[place % ELEMENTS_PER_PAGE].querySelector("textarea").focus();
    onEdit();
  }
  function remove(place) {
    rows.splice(place, 1);
    show(view.from);
    onEdit();
  }
  function line(place) {
    const tools = [button("×", () => remove(place), { ariaLabel: "Remove", title: "Remove" })];
    if (type === "list") tools.unshift(button("+", () => insert(place), { ariaLabel: "Insert before", title: "Insert before" }), " ");
    const cells = rows[place].map((cell, n) => elementCell(cell, columns[n], onEdit));
    if (cells.length < width) cells.push(element("td"));
    const number = element("td", { className: "narrow place soft note" }, place);
    return element("tr", {}, number, ...cells, element("td", { className: "narrow" }, ...tools));
  }
  function show(from) {
    view.filter = filter.value;
    const has = ({ typed, datum }) => (typed ?? (typeof datum === "string" ? datum : "")).includes(view.filter);
    const places = [...rows.keys()].filter((place) => rows[place].some(has));
    const last = Math.max(places.length - 1, 0);
    view.from = Math.min(from, last - last % ELEMENTS_PER_PAGE);
    const page = places.slice(view.from, view.from + ELEMENTS_PER_PAGE);
    body.replaceChildren(...page.map(line));
    earlier.hidden = later.hidden = places.length <= ELEMENTS_PER_PAGE;
    earlier.disabled = view.from === 0;
    later.disabled = view.from + page.length >= places.length;
    note.textContent = (earlier.hidden ? "" : `${view.from + 1}–${view.from + page.length} of `) + count(places.length, columns[0]);
  }
  filter.oninput = () => show(0);
  show(view.from);
  const head = element("thead", {}, element("tr", {}, ...["", ...columns, ...(hasTimes ? ["expires"] : []), ""].map((name) => element("th", {}, name))));
  const table = element("div", { className: "elements" }, element("table", {}, head, body));
  const foot = element("div", { className: "row" }, button("Add " + columns[0], () => insert(rows.length)), note, earlier, later);
  return { node: element("div", { className: "field" }, filter, table, foot), bytes: () => collectionBytes(type, rows) };
}
