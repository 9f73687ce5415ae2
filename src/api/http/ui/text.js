// Conversions between bytes and text. Nothing here touches the document or the network.
//
// A key is a string with one character for each byte, so that it may hold any bytes and sorts as in
// the store. A value is a Uint8Array.

const encoder = new TextEncoder();
const strictDecoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

const hex = (number, digits = 2) => number.toString(16).padStart(digits, "0");
const count = (number, noun) => `${numbers.format(number)} ${noun}${number === 1 ? "" : "s"}`;
const isAscii = (text) => /^[\0-\x7f]*$/.test(text);

/** Returns bytes as text, or null if they are not UTF-8. */
function decode(bytes) {
  try {
    return strictDecoder.decode(bytes);
  } catch {
    return null;
  }
}

/** Like `decode`, for a value. One with a zero byte is binary, even if it is UTF-8. */
const decodeText = (bytes) => (bytes.includes(0) ? null : decode(bytes));

/** Returns a string with one character for each byte. */
const toByteString = (bytes) => Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");

/** Returns the key that a text stands for. */
const toKey = (text) => (isAscii(text) ? text : toByteString(encoder.encode(text)));

/** Returns the key in a field of an answer, or in its base64 twin. Returns null without either. */
function keyField(line, name = "key") {
  if (name in line) return toKey(line[name]);
  return `${name}_base64` in line ? atob(line[`${name}_base64`]) : null;
}

/** Returns a key for display, with escapes for invisible characters and for bytes that are no text. */
function showKey(key) {
  const text = decode(Uint8Array.from(key, (byte) => byte.charCodeAt(0)));
  if (text === null) return key.replace(/[^ -~]/g, (byte) => `\\x${hex(byte.charCodeAt(0))}`);
  return text.replace(/[\p{Cc}\p{Cf}]/gu, (char) => `\\u{${hex(char.codePointAt(0))}}`);
}

const escapeByte = (byte) => `%${hex(byte.charCodeAt(0)).toUpperCase()}`;
const escapeKey = (key) => key.replace(/[^\w.~/-]/g, escapeByte);
const unescapeKey = (text) =>
  text.replace(/%([\da-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

/** Returns the path of a key, escaped so that neither browser nor server takes it for another. */
function keyPath(key) {
  if (/^\.\.?$/.test(key)) throw new Error(`Browsers cannot ask for the path "${key}".`);
  let path = escapeKey(key);
  // Browsers resolve dot segments, and take a leading // for a host.
  if (/^\/|(^|\/)\.\.?(\/|$)/.test(key)) path = path.replaceAll("/", "%2F");
  const isReserved = /^(-|v[23]\w*|debug|version|health|metrics|livez|readyz)(\/|$)/.test(key);
  return `/${isReserved ? path.replace(/^./, escapeByte) : path}`;
}

function showSize(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(bytes || 1) / 10));
  return `${numbers.format(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function showDuration(seconds) {
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** Returns a time of the API, or one in Unix milliseconds, in the zone of the browser. Today's has no date. */
function showTime(time) {
  const date = new Date(time);
  const isToday = date.toDateString() === new Date().toDateString();
  return date.toLocaleString([], {
    dateStyle: isToday ? undefined : "medium",
    timeStyle: "medium",
  });
}

/** Returns when a revision was made and by whom, or "" if it has no stamp. */
function showStamp({ time, user, cause }) {
  if (!time) return "";
  const reason = { expiry: ", lease expired", copy: ", copied" }[cause];
  return showTime(time) + (reason ?? (user ? ` by ${showKey(toKey(user))}` : ""));
}

/** Returns a hex dump of bytes that begin at `offset` in their value. */
function hexDump(bytes, offset) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const digits = row.map((byte) => hex(byte)).join(" ");
    const text = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    lines.push(`${hex(offset + at, 6)}  ${digits.padEnd(47)}  ${text}`);
  }
  return lines.join("\n");
}

/** Returns whether a text is a JSON object or array. */
function isJson(text) {
  try {
    return JSON.parse(text) instanceof Object;
  } catch {
    return false;
  }
}

/** Indents valid JSON. Works on its tokens, because parsing would round large numbers. */
function indentJson(text) {
  let depth = 0;
  const newline = (step) => `\n${"  ".repeat(Math.min((depth += step), 20))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    return token === ":" ? ": " : token.trim();
  });
}

/** Returns whether a text may be an object of Kubernetes in JSON. */
const isKubernetesJson = (text) => /^\s*\{/.test(text) && text.includes('"apiVersion"');

/** Returns the kind of an object of Kubernetes in protobuf, which begins with its API version and its kind. */
const protobufKind = (head) => /^k8s\p{Cc}\n.\n.[\w./-]+\p{Cc}.(\w+)/su.exec(head)?.[1];
