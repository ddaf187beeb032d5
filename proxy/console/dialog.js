// The dialog in which a user confirms a change. At most one is open.

import { isUncertain } from "./api.js";
import { refresh } from "./live.js";
import { el, say } from "./page.js";

/** Keeps a dialog open, so that the user can decide again without losing what was typed. */
export class Objection extends Error {
  /** @param {string} message @param {string} [verb] The button's new text. @param {Element} [details] */
  constructor(message, verb, details) {
    super(message);
    this.verb = verb;
    this.details = details;
  }
}

/**
 * @typedef {object} Question
 * @property {unknown} title
 * @property {unknown} [text]
 * @property {[string, Element][]} [fields] Labels, and elements with a name.
 * @property {string} [verb] Without one, the dialog only informs.
 * @property {boolean} [isDangerous]
 * @property {(fields: any) => Promise<unknown>} [preview] Says what would happen, whenever a field has changed. The button is disabled
 *   until it has succeeded.
 * @property {(fields: any) => Promise<string>} [act] Makes the change, and returns a message. If it throws, the dialog stays open.
 */

/** @type {HTMLDialogElement | null} */
let current = null;

/** @param {Question} question */
export function ask({ title, text, fields = [], verb, isDangerous, preview, act }) {
  const outcome = el("div", { role: "alert" });
  const button = el("button", { class: isDangerous ? "danger" : "main" }, verb);
  const form = el("form", {}, el("h1", {}, title), text && el("p", {}, text),
    fields.map(([name, field]) => el("label", {}, name, field)), outcome,
    el("div", { class: "end" }, el("button", { type: "button", onclick: () => dialog.close() }, verb ? "Cancel" : "Close"), verb && button));
  const dialog = el("dialog", { onclose: () => dialog.remove() }, form);
  const entered = () => Object.fromEntries(new FormData(form));
  const report = (/** @type {unknown} */ content, newVerb = verb) => {
    outcome.replaceChildren(el("div", {}, content));
    button.textContent = newVerb;
    outcome.scrollIntoView({ block: "nearest" });
  };
  let previews = 0;
  const showPreview = async (remark = "") => {
    const mine = ++previews;
    button.disabled = true;
    report(el("p", { class: "soft" }, "Checking ..."));
    try {
      const content = await preview(entered());
      if (mine !== previews) return;
      report([remark && problem(remark), content]);
      button.disabled = false;
    } catch (error) {
      if (mine === previews) report([remark !== error.message && remark && problem(remark), problem(error.message), el("button", { type: "button", onclick: () => showPreview() }, "Check again")]);
    }
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    const chosen = entered();
    // A change of a list would start a preview, which enables the button.
    const lists = form.querySelectorAll("select");
    for (const control of [button, ...lists]) control.disabled = true;
    try {
      say(await act(chosen).finally(() => lists.forEach((list) => { list.disabled = false; })));
      dialog.close();
    } catch (error) {
      const message = isUncertain(error) ? `${error.message.replace(/\.$/, "")}. The change may or may not have been made.` : error.message;
      // The user has closed the dialog without waiting.
      if (!dialog.open && dialog === current) say(message);
      if (preview) showPreview(message);
      else report([problem(message), error.details], error.verb);
    }
    button.disabled = Boolean(preview);
    refresh();
  };
  current = dialog;
  document.body.append(dialog);
  dialog.showModal();
  if (preview) {
    for (const [, field] of fields) field.addEventListener("change", () => showPreview());
    showPreview();
  }
}

/** @param {string} message */
const problem = (message) => el("p", { class: "problem" }, message);

/** Takes an open dialog off the page during a login, with all that was typed into it. */
export function suspendDialog() {
  if (!current?.open) current = null;
  current?.remove();
  current?.removeAttribute("open");
}

/** Shows a suspended dialog again, but only to the user who opened it. @param {boolean} isSameUser */
export function resumeDialog(isSameUser) {
  if (!isSameUser) current = null;
  if (!current) return;
  document.body.append(current);
  current.showModal();
}
