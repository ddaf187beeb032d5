// Formats keys, sizes and times for people. Keys have the same format as in `braid admin`: printable ASCII as it is, other bytes
// as \xNN.

export function fromBase64(text = "") {
  return Uint8Array.from(atob(text), (char) => char.charCodeAt(0));
}

export function toBase64(bytes) {
  let text = "";
  for (let at = 0; at < bytes.length; at += 8192) text += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(text);
}

export function keyText(bytes) {
  let text = "";
  for (const byte of bytes) {
    if (byte === 0x5c) text += "\\\\";
    else if (byte >= 0x20 && byte <= 0x7e) text += String.fromCharCode(byte);
    else text += "\\x" + byte.toString(16).padStart(2, "0");
  }
  return text;
}

// Parses a key. Throws an error if the text is invalid.
export function keyBytes(text) {
  const bytes = [];
  const plain = new TextEncoder();
  for (let at = 0; at < text.length;) {
    const escape = /^\\(\\|x([0-9a-fA-F]{2}))/.exec(text.slice(at, at + 4));
    if (text[at] === "\\" && !escape) throw new Error(`${text} has an invalid escape sequence: use \\\\ or \\xNN`);
    if (escape) {
      bytes.push(escape[2] ? parseInt(escape[2], 16) : 0x5c);
      at += escape[0].length;
    } else {
      const char = String.fromCodePoint(text.codePointAt(at));
      bytes.push(...plain.encode(char));
      at += char.length;
    }
  }
  return Uint8Array.from(bytes);
}

// The first key after all keys with this prefix. A single zero byte means "no end" in etcd.
export function behind(prefix) {
  for (let last = prefix.length - 1; last >= 0; last--) {
    if (prefix[last] < 255) return Uint8Array.from([...prefix.subarray(0, last), prefix[last] + 1]);
  }
  return Uint8Array.of(0);
}

// Formats a bound of a region. Users' keys have a prefix of one byte, and leases come before them.
export function bound(base64, none) {
  const bytes = fromBase64(base64);
  if (!bytes.length) return none;
  if (bytes[0] === 0x20) return keyText(bytes.subarray(1)) || "(first key)";
  if (bytes[0] === 0x10) return "(leases) " + keyText(bytes.subarray(1));
  return bytes[0] > 0x20 ? "(last key)" : "(first)";
}

// Whether a region contains a user's key.
export function holds({ start = "", end = "" }, key) {
  const [from, to, it] = [start, end, internal(key)].map(atob);
  return it >= from && (!to || it < to);
}

export function internal(key) {
  return toBase64(Uint8Array.from([0x20, ...key]));
}

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let value = Number(bytes || 0);
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit++) value /= 1024;
  return `${unit && value < 100 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

export function count(number) {
  return Number(number || 0).toLocaleString("en");
}

/** `1 key` or `2 keys`. */
export function counted(number, one) {
  return `${count(number)} ${one}${Number(number) === 1 ? "" : "s"}`;
}

export function ago(seconds) {
  const value = Number(seconds || 0);
  if (value < 120) return `${Math.round(value)} s`;
  if (value < 7200) return `${Math.round(value / 60)} min`;
  return value < 172800 ? `${Math.round(value / 3600)} h` : `${Math.round(value / 86400)} days`;
}

/** A key or a range as in etcd's requests. A prefix ends with a star. @param {string} [key] @param {string} [end] */
export function rangeText(key, end) {
  const first = keyText(fromBase64(key));
  if (!end) return first;
  if (end === "AA==") return key === end ? "(all keys)" : `${first} to (last)`;
  return end === toBase64(behind(fromBase64(key))) ? `${first}*` : `${first} to ${keyText(fromBase64(end))}`;
}

/** Escapes characters that cannot be seen, or that turn the text around them. */
export function visible(text = "") {
  return text.replace(/[\p{Cc}\p{Cf}]/gu, (char) => `\\u{${char.codePointAt(0).toString(16)}}`);
}

/** @param {number} value */
export const rate = (value) => (value < 10 ? String(Number(value.toPrecision(2))) : count(Math.round(value)));

export const percent = (value = 0) => `${value < 10 ? Number(value.toFixed(1)) : Math.round(value)} %`;

/** 0 means that nothing was measured. @param {number | string} [micros] */
export function duration(micros) {
  const ms = Number(micros || 0) / 1000;
  if (!ms) return "–";
  return ms < 1000 ? `${rate(ms)} ms` : `${rate(ms / 1000)} s`;
}

/** The time of day in the browser's zone. @param {number | string} ms Since 1970. */
export const clock = (ms) => new Date(Number(ms)).toTimeString().slice(0, 8);

/** Orders stores by name, and numbers in names by value. @param {StoreState} a @param {StoreState} b */
export const byName = (a, b) => (a.name || "").localeCompare(b.name || "", "en", { numeric: true });
