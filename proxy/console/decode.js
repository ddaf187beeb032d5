// Shows a value as text: JSON indented, Kubernetes objects as a tree, other bytes as a hex dump.

// Keeps the byte order mark that some editors insert, because it is part of the value.
const PLAIN = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
// Maximum depth of the tree. Bytes that seem to be nested deeper hardly ever are.
const DEPTH = 12;
const COLUMNS = 16;
const HEX_BYTES = 4096;

// The fields of the metadata of Kubernetes objects, by number.
const METADATA = { 1: "name", 2: "generateName", 3: "namespace", 4: "selfLink", 5: "uid", 6: "resourceVersion", 7: "generation", 8: "creationTimestamp",
  9: "deletionTimestamp", 10: "deletionGracePeriodSeconds", 11: "labels", 12: "annotations", 13: "ownerReferences", 14: "finalizers", 17: "managedFields" };

// The fields after the metadata, for the kinds whose layout is known.
const TOP_FIELDS = {
  Secret: { 2: "data", 3: "type", 4: "stringData", 5: "immutable" },
  ConfigMap: { 2: "data", 3: "binaryData", 4: "immutable" },
  ...Object.fromEntries(["CronJob", "DaemonSet", "Deployment", "Ingress", "Job", "Lease", "Namespace", "Node", "PersistentVolume",
    "PersistentVolumeClaim", "Pod", "ReplicaSet", "Service", "StatefulSet"].map((kind) => [kind, { 2: "spec", 3: "status" }])),
};

/**
 * `text` is for reading. `decoded` is the same if it covers the whole value, and `raw` is the value itself if that is text.
 * @param {Uint8Array} bytes @returns {{kind: string, text: string, decoded?: string, raw?: string}}
 */
export function asText(bytes) {
  if (bytes.length > 4 && String.fromCharCode(...bytes.subarray(0, 4)) === "k8s\0") {
    const { kind, decoded } = kubernetes(bytes.subarray(4));
    return { kind, decoded, text: decoded ?? hexDump(bytes, HEX_BYTES) };
  }
  const raw = plainText(bytes);
  if (raw === null) return { kind: "Bytes.", text: hexDump(bytes, HEX_BYTES) };
  const text = isJson(raw) ? inLines(raw) : raw;
  return { kind: isJson(raw) ? "JSON." : "Text.", text, decoded: text, raw };
}

/** `null` if the bytes are not text. @param {Uint8Array} bytes */
export function plainText(bytes) {
  const text = utf8(bytes);
  // oxlint-disable-next-line no-control-regex -- They tell bytes from text.
  return text === null || /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
}

/** Whether a text is a JSON object or array. @param {string} text */
export function isJson(text) {
  try {
    return JSON.parse(text) instanceof Object;
  } catch {
    return false;
  }
}

/** `null` if the bytes are not UTF-8. @param {Uint8Array} bytes */
function utf8(bytes) {
  try {
    return PLAIN.decode(bytes);
  } catch {
    return null;
  }
}

// Indents JSON. Names, numbers and their order stay as they are; parsing and formatting would change long numbers.
function inLines(json) {
  const tokens = json.match(/"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g);
  const opens = (token) => token === "{" || token === "[";
  const closes = (token) => token === "}" || token === "]";
  let depth = 0;
  const line = (deeper) => `\n${"  ".repeat(depth += deeper)}`;
  return tokens.map((token, at) => {
    if (opens(token)) return closes(tokens[at + 1]) ? token : token + line(1);
    if (closes(token)) return opens(tokens[at - 1]) ? token : line(-1) + token;
    if (token === ",") return token + line(0);
    return token === ":" ? ": " : token;
  }).join("");
}

const hex = (/** @type {Uint8Array} */ bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

/** @param {Uint8Array} bytes */
export function hexDump(bytes, bytesMax = Infinity) {
  const rows = [];
  for (let at = 0; at < Math.min(bytes.length, bytesMax); at += COLUMNS) {
    const row = bytes.subarray(at, at + COLUMNS);
    const letters = Array.from(row, (byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    rows.push(`${at.toString(16).padStart(6, "0")}  ${hex(row).padEnd(COLUMNS * 3)} ${letters}`);
  }
  if (bytes.length > bytesMax) rows.push(`... and ${bytes.length - bytesMax} bytes more`);
  return rows.join("\n");
}

/** Stands for binary data in a tree, and changes with it (FNV-1a). @param {Uint8Array} bytes */
function summary(bytes) {
  const checksum = bytes.reduce((hash, byte) => Math.imul(hash ^ byte, 0x01000193), 0x811c9dc5) >>> 0;
  return `(${bytes.length} bytes, checksum ${checksum.toString(16).padStart(8, "0")})`;
}

// The envelope has the type of the object. The object's own fields only have numbers.
function kubernetes(bytes) {
  const envelope = fields(bytes) || [];
  const of = (list, number) => list?.find((field) => field.number === number)?.value;
  const [type, object] = [of(envelope, 1), of(envelope, 2)];
  const [version, kind] = type ? [1, 2].map((number) => word(of(fields(type), number)) || "?") : ["?", "?"];
  const names = { 1: "metadata", ...Object.hasOwn(TOP_FIELDS, kind) && TOP_FIELDS[kind] };
  const decoded = object instanceof Uint8Array ? branch(object, 0, (number) => names[number] || `field ${number}`) : null;
  return { kind: `Kubernetes ${kind}, ${version}. Fields without a known name have numbers.`, decoded };
}

function branch(bytes, depth, name) {
  const found = depth < DEPTH && bytes.length ? fields(bytes) : null;
  if (!found) return null;
  const pad = "  ".repeat(depth);
  return found.map(({ number, value }) => {
    const title = `${pad}${name(number)}:`;
    if (!(value instanceof Uint8Array)) return `${title} ${value}`;
    const text = word(value);
    if (text != null) return `${title} ${text}`;
    const names = name(number) === "metadata" ? (inner) => METADATA[inner] || `field ${inner}` : (inner) => `field ${inner}`;
    const inner = branch(value, depth + 1, names);
    return inner ? `${title}\n${inner}` : `${title} ${summary(value)}`;
  }).join("\n");
}

// Decodes bytes as text. A protobuf message might be taken for text, but rarely has no control characters.
function word(bytes) {
  const text = bytes instanceof Uint8Array ? utf8(bytes) : null;
  // oxlint-disable-next-line no-control-regex -- They tell bytes from text.
  return text === null || /[\0-\x08\x0b-\x1f]/.test(text) ? null : text;
}

// The fields of a protobuf message; `null` if the bytes are not one.
function fields(bytes) {
  const found = [];
  let at = 0;
  const number = () => {
    let value = 0n;
    for (let shift = 0n; shift < 70n; shift += 7n) {
      const byte = bytes[at++];
      if (byte === undefined) return null;
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
    return null;
  };
  while (at < bytes.length) {
    const tag = number();
    if (tag === null || tag >> 3n === 0n || tag > 0xffffffffn) return null;
    const kind = Number(tag & 7n);
    let value;
    if (kind === 0) value = number();
    else if (kind === 1 || kind === 5) {
      const length = kind === 1 ? 8 : 4;
      value = at + length <= bytes.length ? hex(bytes.subarray(at, at + length)) : null;
      at += length;
    } else if (kind === 2) {
      const length = number();
      if (length === null || length > BigInt(bytes.length - at)) return null;
      value = bytes.subarray(at, (at += Number(length)));
    } else return null;
    if (value === null) return null;
    found.push({ number: Number(tag >> 3n), value });
  }
  return found;
}
