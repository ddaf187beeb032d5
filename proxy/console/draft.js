// The fields in which a user writes a key and a value. What is typed or pasted there is stored byte for byte.
//
// A browser's text area has only one kind of line end, and no invalid UTF-8. So a *format* says which bytes its text stands for, and a
// paste that the format cannot express changes the format.

import { plainText } from "./decode.js";
import { el, say } from "./page.js";
import { escaped, keyBytes, keyInAscii } from "./text.js";

const FORMATS = {
  lf: "Text, lines end with LF",
  crlf: "Text, lines end with CRLF",
  escaped: "Bytes: \\xNN is a byte, \\\\ a backslash",
};
const LINE_ENDS = /\r\n?|\n/g;

const utf8 = (/** @type {string} */ text) => new TextEncoder().encode(text);

const escapeText = (/** @type {string} */ text) => text.replaceAll("\\", "\\\\").replaceAll("\r", escaped);

/** The bytes that a text area stands for. @param {string} text @param {string} format */
const bytesOf = (text, format) => (format === "escaped" ? keyBytes(text) : utf8(format === "crlf" ? text.replaceAll("\n", "\r\n") : text));

/** The most readable format that keeps all of `bytes`. @param {Uint8Array} bytes */
function formatOf(bytes) {
  const text = plainText(bytes);
  if (text === null) return "escaped";
  if (!text.includes("\r")) return "lf";
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? "escaped" : "crlf";
}

/** The content of the text area. `null` if the bytes are no text, and the format needs one. @param {Uint8Array} bytes @param {string} format */
function textOf(bytes, format) {
  const text = plainText(bytes);
  if (format !== "escaped") return text?.replace(LINE_ENDS, "\n") ?? null;
  return text === null ? keyInAscii(bytes) : escapeText(text);
}

/** Takes over pastes and drops for which `insert` returns true. @param {HTMLElement} field @param {(text: string) => boolean} insert */
function onPaste(field, insert) {
  field.onpaste = (event) => !insert(event.clipboardData.getData("text/plain"));
  field.ondrop = (event) => !insert(event.dataTransfer.getData("text/plain"));
}

/** Replaces the selection. @param {HTMLInputElement | HTMLTextAreaElement} field @param {string} text */
function replaceSelection(field, text) {
  field.setRangeText(text, field.selectionStart, field.selectionEnd, "end");
  return true;
}

/** A field for a key's text. Browsers would drop or replace the line ends of a paste. @param {string} value */
export function keyField(value) {
  const field = el("input", { name: "key", value, required: true, autocapitalize: "off", spellcheck: "false" });
  onPaste(field, (text) => /[\r\n]/.test(text) && replaceSelection(field, text.replace(LINE_ENDS, escaped)));
  return field;
}

/** The labelled fields for a value, and a function that returns its present bytes. @param {Uint8Array} initial */
export function valueFields(initial) {
  const area = el("textarea", { name: "value", spellcheck: "false" });
  const list = el("select", { name: "format" }, Object.entries(FORMATS).map(([value, text]) => el("option", { value }, text)));
  // A paste has escape sequences only if the user has chosen the format, or has copied it from this area.
  let [format, isChosen, copied] = ["", false, ""];
  area.oncopy = area.oncut = () => { copied = area.value.slice(area.selectionStart, area.selectionEnd); };
  const show = (/** @type {Uint8Array} */ bytes, wanted = formatOf(bytes)) => {
    const text = textOf(bytes, wanted);
    if (text === null) throw new Error("These bytes are not text, so the format stays.");
    area.value = text;
    list.value = format = wanted;
  };
  list.onchange = () => {
    try {
      show(bytesOf(area.value, format), list.value);
      isChosen = format === "escaped";
    } catch (error) {
      list.value = format;
      say(error.message);
    }
  };
  onPaste(area, (pasted) => {
    if (format === "escaped") {
      if (pasted.replace(LINE_ENDS, "\n") === copied && copied.includes("\\")) return false;
      const text = isChosen ? pasted.replaceAll("\r", escaped) : escapeText(pasted);
      return text !== pasted && replaceSelection(area, text);
    }
    // The browser's own paste can be undone, so it is used wherever it keeps the bytes.
    if (formatOf(utf8(pasted)) === format || !/[\r\n]/.test(pasted)) return false;
    const [before, after] = [area.value.slice(0, area.selectionStart), area.value.slice(area.selectionEnd)].map((text) => bytesOf(text, format));
    const head = Uint8Array.from([...before, ...utf8(pasted)]);
    show(Uint8Array.from([...head, ...after]));
    area.selectionStart = area.selectionEnd = textOf(head, format).length;
    return true;
  });
  show(initial);
  /** @type {[string, Element][]} */
  const fields = [["Value", area], ["Format", list]];
  return { fields, bytes: () => bytesOf(area.value, format) };
}
