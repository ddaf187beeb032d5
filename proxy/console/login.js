// The login form, which replaces every screen while the cluster needs a login.

import { logIn } from "./api.js";
import { hasDraft } from "./dialog.js";
import { redraw, screenState } from "./live.js";
import { el } from "./page.js";
import { visible } from "./text.js";

/** @param {string} lastUser */
export function show(lastUser) {
  const state = screenState();
  const onsubmit = async (/** @type {any} */ event) => {
    event.preventDefault();
    const { name, password } = event.currentTarget.elements;
    try {
      await logIn(name.value, password.value);
    } catch (error) {
      state.error = error.message;
      redraw();
    }
  };
  return el("form", { class: "login", onsubmit }, el("h1", {}, "Log in"),
    el("p", {}, "This cluster requires a login, as with etcdctl --user."),
    hasDraft() && el("p", { class: "problem" }, lastUser
      ? `Your login has ended. Your draft returns if you log in as ${visible(lastUser)} again, and is discarded for any other user.`
      : "Your draft returns after the login."),
    el("label", {}, "User", el("input", { name: "name", autocomplete: "username", required: true })),
    el("label", {}, "Password", el("input", { name: "password", type: "password", autocomplete: "current-password" })),
    state.error && el("p", { class: "problem", role: "alert" }, state.error),
    el("div", { class: "end" }, el("button", { class: "main" }, "Log in")));
}
