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
 * @property {boolean} [isDraft] Once a field has changed, the dialog and the page are closed only after a question.
 * @property {(fields: any) => Promise<unknown>} [preview] Says what would happen, whenever a field has changed. The button is disabled
 *   until it has succeeded.
 * @property {(fields: any) => Promise<string>} [act] Makes the change, and returns a message. If it throws, the dialog stays open.
 */

/** @type {HTMLDialogElement | null} */
let current = null;
/** Whether the current dialog has changes that are not written. */
export let hasDraft = () => false;

addEventListener("beforeunload", (event) => {
  if (hasDraft()) event.preventDefault();
});

function dropDialog() {
  current?.remove();
  [current, hasDraft] = [null, () => false];
}

/** @param {Question} question */
export function ask({ title, text, fields = [], verb, isDangerous, isDraft, preview, act }) {
  const outcome = el("div", { role: "alert" });
  const button = el("button", { class: isDangerous ? "danger" : "main" }, verb);
  const question = el("div", { role: "alert" });
  const form = el("form", {}, el("h1", {}, title), text && el("p", {}, text),
    fields.map(([name, field]) => el("label", {}, name, field)), outcome, question,
    el("div", { class: "end" }, el("button", { type: "button", onclick: () => cancel() }, verb ? "Cancel" : "Close"), verb && button));
  const dialog = el("dialog", {}, form);
  // Not FormData, which leaves out a list while it is disabled.
  const entered = () => Object.fromEntries(fields.map((/** @type {any[]} */ [, field]) => [field.name, field.value]));
  const initial = JSON.stringify(entered());
  let isClosed = false;
  const close = () => {
    isClosed = true;
    dialog.close();
    if (dialog === current) dropDialog();
  };
  const cancel = () => {
    if (dialog !== current || !hasDraft()) return close();
    // A browser does not let a page refuse every Escape.
    if (!dialog.open) dialog.showModal();
    question.replaceChildren(el("div", { class: "problem row" }, "Discard your draft?",
      el("button", { type: "button", onclick: () => question.replaceChildren() }, "Keep editing"),
      el("button", { type: "button", class: "danger", onclick: close }, "Discard")));
    question.querySelector("button").focus();
  };
  dialog.onclose = cancel;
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
    question.replaceChildren();
    // A change of a list would start a preview, which enables the button.
    const lists = form.querySelectorAll("select");
    for (const control of [button, ...lists]) control.disabled = true;
    try {
      say(await act(chosen).finally(() => lists.forEach((list) => { list.disabled = false; })));
      close();
    } catch (error) {
      const message = isUncertain(error) ? `${error.message.replace(/\.$/, "")}. The change may or may not have been made.` : error.message;
      // The user has closed the dialog without waiting.
      if (isClosed) say(message);
      if (preview) showPreview(message);
      else report([problem(message), error.details], error.verb);
    }
    button.disabled = Boolean(preview);
    refresh();
  };
  [current, hasDraft] = [dialog, () => Boolean(isDraft) && JSON.stringify(entered()) !== initial];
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
  current?.remove();
  current?.removeAttribute("open");
}

/** Shows a suspended dialog again, or drops it. @param {boolean} isKept */
export function resumeDialog(isKept) {
  if (!isKept) dropDialog();
  if (!current || current.open) return;
  document.body.append(current);
  current.showModal();
}
