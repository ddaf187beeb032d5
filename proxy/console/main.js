// Chooses the screen, shows the logged-in user, and refreshes the page.

import { address } from "./address.js";
import { Refusal, user } from "./api.js";
import { el, say } from "./page.js";
import * as events from "./events.js";
import * as growth from "./growth.js";
import * as heat from "./heat.js";
import * as keys from "./keys.js";
import * as lag from "./lag.js";
import * as load from "./load.js";
import * as overview from "./overview.js";
import * as regions from "./regions.js";
import * as slow from "./slow.js";
import * as stores from "./stores.js";

/**
 * @typedef {object} Page
 * @property {() => void} redraw
 * @property {() => boolean} isShown
 * @property {(...parts: {done: Promise<unknown>}[]) => Promise<unknown>} awaitBriefly Gives parts that come later a moment to arrive.
 */

/**
 * Path, name, module and key of each screen. `show` gets the rest of the path and returns elements. `live` screens are refreshed.
 * @type {[string, string, {show: (path: string, page: Page) => Promise<any>, live?: boolean}, string][]}
 */
const SCREENS = [
  ["", "Health", overview, "1"],
  ["slow", "Slow", slow, "s"],
  ["load", "Load", load, "l"],
  ["events", "Events", events, "e"],
  ["stores", "Stores", stores, "t"],
  ["regions", "Regions", regions, "2"],
  ["heat", "Heat", heat, "3"],
  ["growth", "Prefixes", growth, "4"],
  ["lag", "Lag", lag, "5"],
  ["keys", "Keys", keys, "6"],
];
const PAUSE = 5000;
// How long a screen waits for its late parts. A refresh waits longer, because the old ones are shown meanwhile.
const PARTS_WAIT_MS = 500;
const PARTS_WAIT_MS_REFRESH = 3000;

const screen = document.getElementById("screen");
let turn = 0;
let timer;

function place() {
  const { screen: name, path: rest } = address();
  return { rest: decoded(rest), found: SCREENS.find(([path]) => path === name) || SCREENS[0] };
}

// An address typed by hand may contain a literal %.
function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

async function draw(again = false) {
  const mine = ++turn;
  clearTimeout(timer);
  const { rest, found } = place();
  const [path, title, module] = found;
  document.title = `${title} · ${location.host} · braid`;
  for (const link of document.getElementById("nav").querySelectorAll("a")) {
    link.toggleAttribute("aria-current", link.dataset.path === path);
    // On a narrow screen, not all of them fit.
    if (!again && link.dataset.path === path) link.scrollIntoView({ block: "nearest", inline: "nearest" });
  }
  const awaitBriefly = (...parts) => Promise.race([
    Promise.all(parts.map((part) => part.done)), new Promise((done) => setTimeout(done, again ? PARTS_WAIT_MS_REFRESH : PARTS_WAIT_MS))]);
  try {
    const shown = await module.show(rest, { redraw: () => draw(true), isShown: () => mine === turn, awaitBriefly });
    if (mine !== turn) return;
    replaceScreen([shown].flat(2).filter(Boolean), again);
    if (!again) screen.focus({ preventScroll: true });
  } catch (error) {
    if (mine !== turn) return;
    screen.replaceChildren(trouble(error));
    if (error.wantsUser) return;
  }
  if (module.live) timer = setTimeout(refresh, PAUSE);
}

// Another screen begins at its top. The same one stays where it was scrolled to, and so do its tables. A refresh keeps the focus on a link.
function replaceScreen(elements, again) {
  const [heading, top] = [screen.querySelector("h1")?.textContent, scrollY];
  const scrolled = [...screen.querySelectorAll(".table")].map((table) => table.scrollLeft);
  const focused = screen.querySelector("a:focus")?.getAttribute("href");
  screen.replaceChildren(...elements);
  if (again && focused) [...screen.querySelectorAll("a")].find((link) => link.getAttribute("href") === focused)?.focus({ preventScroll: true });
  const isSame = again || heading === screen.querySelector("h1")?.textContent;
  if (isSame) screen.querySelectorAll(".table").forEach((table, at) => { table.scrollLeft = scrolled[at] || 0; });
  scrollTo(0, isSame ? top : 0);
}

// Does not refresh while the user is typing, choosing or in a dialog.
function refresh() {
  const busy = document.hidden || document.querySelector("dialog") || screen.contains(document.activeElement)
    && document.activeElement.matches("input, select, textarea, button");
  if (busy) timer = setTimeout(refresh, PAUSE);
  else draw(true);
}

function trouble(error) {
  // Errors in the pages themselves are logged with their position in the browser's console.
  if (!(error instanceof Refusal)) console.error(error);
  if (error.wantsUser) return el("p", {}, "This cluster requires a login. ", el("button", { class: "main", onclick: () => draw() }, "Log in"));
  const isForbidden = error.isForbidden;
  return el("section", { class: "verdict warning" },
    el("h1", {}, isForbidden ? "This screen is for administrators" : "Cannot load this screen"),
    el("p", {}, isForbidden ? "You can access the keys that your roles allow: " : error.message,
      isForbidden && el("a", { href: "#/keys" }, "Keys")));
}

function showUser() {
  const leave = () => { user.forget(); draw(); };
  document.getElementById("who").replaceChildren(...(user.name ? [user.name, " ", el("button", { onclick: leave }, "Log out")] : []));
}

// Several clusters look the same.
document.getElementById("where").textContent = location.host;
document.getElementById("nav").append(...SCREENS.map(([path, title, , key]) =>
  el("a", { href: `#/${path}`, "data-path": path, title: `Shortcut: ${key}` }, title)));
addEventListener("hashchange", () => draw());
addEventListener("user", () => {
  showUser();
  // Another user may see something else.
  if (user.name) draw(true);
});
addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.activeElement.matches("input, select, textarea") || document.querySelector("dialog")) return;
  const chosen = SCREENS.find(([, , , key]) => key === event.key);
  if (chosen) location.hash = `#/${chosen[0]}`;
  else if (event.key === "r") draw(true).then(() => say("Refreshed"));
  else if (event.key === "/") {
    event.preventDefault();
    screen.querySelector("input")?.focus();
  }
});
showUser();
draw();
