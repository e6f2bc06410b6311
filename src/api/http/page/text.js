/* Elements, and bytes as text. Everything from the server goes in as text. */

const at = (id) => document.getElementById(id);
const count = (number, word) => `${number.toLocaleString("en")} ${word}${number === 1 ? "" : "s"}`;

function element(name, properties, ...children) {
  const made = Object.assign(document.createElement(name), properties);
  made.append(...children);
  return made;
}

const button = (label, onclick, properties) => element("button", { type: "button", onclick, ...properties }, label);

function banner(id, text, kind) {
  Object.assign(at(id), { textContent: text, className: "banner " + kind, hidden: !text });
}

/* What cannot be seen, or turns the text around it, is shown by its number: two keys must not look like one. */
function visible(key) {
  const number = (mark) => "U+" + mark.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
  const parts = key.split(/(^ | $|(?! )[\p{Cc}\p{Cf}\p{Z}])/u);
  return parts.map((part, n) => n % 2 ? element("span", { className: "mark" }, number(part)) : part);
}

function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return (bytes / 1024 ** power).toFixed(power ? 1 : 0) + " " + ["B", "KiB", "MiB", "GiB", "TiB"][power];
}

function timeSpan(seconds) {
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return Math.round(Math.max(seconds, 0) / length) + " " + unit;
}

/* Versions and times are Unix nanoseconds in a string. */
const dateOf = (nanos) => new Date(Number(nanos) / 1e6);
const TIME = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat(undefined, { dateStyle: "medium" });
const moment = (date) => (date.toDateString() === new Date().toDateString() ? TIME : DAY).format(date);

const utf8 = (text) => new TextEncoder().encode(text);

/* Null where the bytes are not UTF-8. A byte order mark is part of the value. */
function textOf(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

function toBase64(bytes) {
  const PIECE_BYTES = 8192;
  let binary = "";
  for (let from = 0; from < bytes.length; from += PIECE_BYTES) {
    binary += String.fromCharCode.apply(null, bytes.subarray(from, from + PIECE_BYTES));
  }
  return btoa(binary);
}

function fromBase64(text) {
  const binary = atob(text), bytes = new Uint8Array(binary.length);
  for (let n = 0; n < bytes.length; n++) bytes[n] = binary.charCodeAt(n);
  return bytes;
}

const toHex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Error("Hex takes two digits for each byte, as in 00 ff.");
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/* A datum is bytes as the JSON of collections has them: a string, or {base64} where they are not UTF-8. */
const datumOf = (bytes) => textOf(bytes) ?? { base64: toBase64(bytes) };
const bytesOf = (datum) => typeof datum === "string" ? utf8(datum) : fromBase64(datum.base64);

/* Slow work, such as reading a large collection, is followed by a pause of so many times its length. */
const REST_TIMES = 4, REST_MS_MAX = 20000;

/* Has `work` run once at a time and with a pause between, however often it is asked for. The last wish is never lost. */
function throttled(pauseMs, work) {
  let isRunning = false, isWanted = false;
  return async () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    try {
      while (isWanted) {
        isWanted = false;
        const began = performance.now();
        await work();
        await pause(Math.min(Math.max(pauseMs, REST_TIMES * (performance.now() - began)), pauseMs + REST_MS_MAX));
      }
    } finally {
      isRunning = false;
    }
  };
}

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
