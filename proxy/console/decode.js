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

// `text` is for reading, `raw` for editing. `lineEnd` is the line ending of `raw`.
export function asText(bytes) {
  if (bytes.length > 4 && String.fromCharCode(...bytes.subarray(0, 4)) === "k8s\0") return kubernetes(bytes.subarray(4));
  let raw;
  try {
    raw = PLAIN.decode(bytes);
  } catch {
    return { kind: "Bytes", text: columns(bytes) };
  }
  // oxlint-disable-next-line no-control-regex -- They tell bytes from text.
  if (/[\0-\x08\x0e-\x1f]/.test(raw)) return { kind: "Bytes", text: columns(bytes) };
  const lineEnd = endOfLines(raw);
  const hint = lineEnd ? "" : ". Its line endings are mixed, which browsers do not preserve: change it with etcdctl";
  try {
    if (typeof JSON.parse(raw) === "object") return { kind: `JSON${hint}`, text: inLines(raw), raw, lineEnd };
  } catch { /* Then it is just a text. */ }
  return { kind: `Text${hint}`, text: raw, raw, lineEnd };
}

// The line ending of a text; `null` if it is mixed.
function endOfLines(text) {
  if (!text.includes("\r")) return "\n";
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? null : "\r\n";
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

function columns(bytes) {
  const rows = [];
  for (let at = 0; at < Math.min(bytes.length, HEX_BYTES); at += COLUMNS) {
    const row = [...bytes.subarray(at, at + COLUMNS)];
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ").padEnd(COLUMNS * 3);
    rows.push(`${at.toString(16).padStart(6, "0")}  ${hex} ${row.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : ".")).join("")}`);
  }
  if (bytes.length > HEX_BYTES) rows.push(`... and ${bytes.length - HEX_BYTES} bytes more`);
  return rows.join("\n");
}

// The envelope has the type of the object. The object's own fields only have numbers.
function kubernetes(bytes) {
  const envelope = fields(bytes) || [];
  const of = (list, number) => list?.find((field) => field.number === number)?.value;
  const [type, object] = [of(envelope, 1), of(envelope, 2)];
  const [version, kind] = type ? [1, 2].map((number) => word(of(fields(type), number)) || "?") : ["?", "?"];
  const tree = object ? branch(object, 0, (number) => (number === 1 ? "metadata" : number === 2 ? "spec" : number === 3 ? "status" : `field ${number}`)) : null;
  return { kind: `Kubernetes ${kind}, ${version}. Fields without a known name have numbers.`, text: tree ?? columns(bytes) };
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
    return inner ? `${title}\n${inner}` : `${title} (${value.length} bytes)`;
  }).join("\n");
}

// Decodes bytes as text. A protobuf message might be taken for text, but rarely has no control characters.
function word(bytes) {
  if (!bytes) return null;
  try {
    const text = PLAIN.decode(bytes);
    // oxlint-disable-next-line no-control-regex -- They tell bytes from text.
    return /[\0-\x08\x0b-\x1f]/.test(text) ? null : text;
  } catch {
    return null;
  }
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
      value = at + length <= bytes.length ? `${length} bytes` : null;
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
