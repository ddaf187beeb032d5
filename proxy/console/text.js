// Formats keys, sizes and times for people.

export function fromBase64(text = "") {
  return Uint8Array.from(atob(text), (char) => char.charCodeAt(0));
}

export function toBase64(bytes) {
  let text = "";
  for (let at = 0; at < bytes.length; at += 8192) text += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(text);
}

/** A key in ASCII, as `braid admin` prints it: other bytes are \xNN. @param {Uint8Array} bytes */
export const keyInAscii = (bytes) => Array.from(bytes, (byte) => (
  byte === 0x5c ? "\\\\" : byte >= 0x20 && byte <= 0x7e ? String.fromCharCode(byte) : hexEscape(byte))).join("");

const hexEscape = (/** @type {number} */ byte) => `\\x${byte.toString(16).padStart(2, "0")}`;
export const escaped = (/** @type {string} */ text) => Array.from(new TextEncoder().encode(text), hexEscape).join("");

/**
 * A key for people, from which `keyBytes` restores the bytes. Text in any script is shown as it is. What could make two keys look the same
 * is shown as \xNN: invalid UTF-8, invisible characters, spaces that are not single ones between words, imitations of punctuation, and
 * the foreign letters of a word that mixes scripts.
 * @param {Uint8Array} bytes
 */
export function keyText(bytes) {
  const ascii = keyInAscii(bytes).replace(/^ +| +$| {2,}/g, escaped);
  if (bytes.every((byte) => byte < 0x80)) return ascii;
  const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
  // The pattern steps over escapes, so that their letters are not taken for a part of a word.
  return ascii.replace(/\\\\|\\x[0-7].|((?:[a-zA-Z]|\\x[89a-f].)+)/g, (all, run) => {
    if (!run?.includes("\\")) return all;
    const text = decoder.decode(keyBytes(run));
    return text.includes("\ufffd") ? all : text.replace(/([\p{L}\p{N}][\p{L}\p{M}\p{N}]*)|./gsu, (piece, word) => (
      word ? wordText(word) : SYMBOL.test(piece) ? piece : escaped(piece)));
  });
}

// Emoji, currency signs and East Asian punctuation. Other symbols include dashes, slashes and quotes that look like those of ASCII.
const SYMBOL = /[\p{Emoji_Presentation}€£¥、。「」『』【】]/u;
// Scripts with letters that look like each other's.
const SIMILAR_SCRIPTS = [/\p{Script=Latin}/u, /\p{Script=Cyrillic}/u, /\p{Script=Greek}/u, /\p{Script=Armenian}/u, /\p{Script=Cherokee}/u];
// Letters that look like punctuation, or like ASCII letters.
const IMITATION = /[\u02b0-\u02ffǀǃɑɡ]/u;
// What is shown as text in a word that also has ASCII letters.
const BESIDE_LATIN = /[\p{Script=Latin}\p{Script=Han}\p{Script_Extensions=Hiragana}\p{Script=Katakana}\p{Script=Hangul}\p{M}]/u;

/** @param {string} word Letters, marks and digits. */
function wordText(word) {
  const mixesScripts = SIMILAR_SCRIPTS.filter((script) => script.test(word)).length > 1;
  // Ukrainian, for one, has a letter that looks like an apostrophe.
  const isLatin = /^[\p{Script=Latin}\p{Script=Common}\p{M}]+$/u.test(word);
  // The same letter can be one character, or a base with marks. Only the usual form is shown as text.
  const isComposed = word === word.normalize("NFC");
  return word.replace(/[^a-zA-Z]/gu, (char) => (
    /\p{Default_Ignorable_Code_Point}/u.test(char) || ((isLatin || mixesScripts) && IMITATION.test(char))
    || /^[ -~]+$/.test(char.normalize("NFKC"))
    || (mixesScripts && SIMILAR_SCRIPTS.slice(1).some((script) => script.test(char)))
    || (/[a-zA-Z]/.test(word) && !BESIDE_LATIN.test(char))
    || (!isComposed && (/[\p{M}\u1100-\u11ff]/u.test(char) || char !== char.normalize("NFC"))) ? escaped(char) : char));
}

export class InvalidKey extends Error {}

/** @param {string} text */
export const isKeyText = (text) => !text.replace(/\\(\\|x[0-9a-fA-F]{2})/g, "").includes("\\");

/** Parses a key, or a value that is written like one. @param {string} text */
export function keyBytes(text) {
  const plain = new TextEncoder();
  // Every second piece is an escape sequence.
  const pieces = text.split(/(\\\\|\\x[0-9a-fA-F]{2})/);
  const invalid = pieces.find((piece, at) => at % 2 === 0 && piece.includes("\\"));
  if (invalid) {
    const near = invalid.slice(Math.max(0, invalid.indexOf("\\") - 40), invalid.indexOf("\\") + 40);
    throw new InvalidKey(`${near} has an invalid escape sequence: write \\\\ for a backslash, or \\xNN for a byte.`);
  }
  return Uint8Array.from(pieces.flatMap((piece, at) => (
    at % 2 ? [piece === "\\\\" ? 0x5c : parseInt(piece.slice(2), 16)] : piece ? [...plain.encode(piece)] : [])));
}

/** Bytes as a string with one character each, which compares as keys do. @param {Uint8Array} bytes */
export const comparable = (bytes) => atob(toBase64(bytes));

/** A lease's id as etcdctl prints it. @param {string} id */
export const leaseText = (id) => BigInt(id).toString(16).padStart(id.startsWith("-") ? 0 : 16, "0");

/** @param {string} text */
export const isLeaseText = (text) => /^-?(0*[0-7]?[0-9a-f]{1,15})$/i.test(text);

/** The id of a lease, as in requests. @param {string} text As etcdctl prints it. */
export function leaseId(text) {
  const id = text.trim();
  if (!isLeaseText(id)) throw new Error(`"${id}" is not the id of a lease: write the hexadecimal number that etcdctl prints.`);
  return String(id.startsWith("-") ? -BigInt(`0x${id.slice(1)}`) : BigInt(`0x${id}`));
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
