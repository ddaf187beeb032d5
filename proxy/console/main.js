// Chooses the screen, and draws the frame around it: the tabs, the user, and the age of the data.

import { address } from "./address.js";
import { resumeDialog, suspendDialog } from "./dialog.js";
import { forget, freshness, part, redraw, refresh, resetScreenState, run } from "./live.js";
import { el, say } from "./page.js";
import { patchChildren } from "./patch.js";
import { followRights } from "./rights.js";
import { session } from "./session.js";
import { ago, clock, visible } from "./text.js";
import * as backups from "./backups.js";
import * as events from "./events.js";
import * as heat from "./heat.js";
import * as keys from "./keys.js";
import * as lag from "./lag.js";
import * as leases from "./leases.js";
import * as load from "./load.js";
import * as login from "./login.js";
import * as members from "./members.js";
import * as overview from "./overview.js";
import * as prefixes from "./prefixes.js";
import * as regions from "./regions.js";
import * as slow from "./slow.js";
import * as stores from "./stores.js";

/**
 * Name in the address, title, module and shortcut of each screen. `show` gets the rest of the address, and returns elements (see `live.js`).
 * @type {[string, string, {show: (path: string) => unknown}, string][]}
 */
const SCREENS = [
  ["", "Health", overview, "1"],
  ["slow", "Slow", slow, "s"],
  ["load", "Load", load, "l"],
  ["events", "Events", events, "e"],
  ["members", "Members", members, "m"],
  ["stores", "Stores", stores, "t"],
  ["regions", "Regions", regions, "2"],
  ["heat", "Heat", heat, "3"],
  ["lag", "Lag", lag, "5"],
  ["backups", "Backups", backups, "b"],
  ["growth", "Prefixes", prefixes, "4"],
  ["keys", "Keys", keys, "6"],
  ["leases", "Leases", leases, "7"],
];

const screen = document.getElementById("screen");
/** @param {string} id @param {...unknown} content */
const fill = (id, ...content) => patchChildren(document.getElementById(id), [...el("div", {}, content).childNodes]);
// Identifies what the screen is about. Addresses that differ only in a sort order, a page or a period have the same subject.
let subject = "";
// Identifies the data that `screenState` is about: the subject, and which of its keys are listed.
let stateSubject = "";
let lastUser = session.name;

function drawScreen() {
  const { screen: name, path, query, invalid } = address();
  const [chosen, title, module] = SCREENS.find(([known]) => known === name) || SCREENS[0];
  const previous = subject;
  subject = JSON.stringify([session.needsLogin, chosen, path, query.id, query.client, query.key, query.prefix, query.lease]);
  const listed = JSON.stringify([subject, query.from, query.to]);
  if (listed !== stateSubject) resetScreenState();
  stateSubject = listed;
  followRights();
  document.title = `${title} · ${location.host} · braid`;
  fill("nav", SCREENS.map(([known, text, , key]) => el("a", { href: `#/${known}`, title: `Shortcut: ${key}`, "aria-current": known === chosen && "page" }, text)));
  fill("who", session.name && [visible(session.name), " ", el("button", { onclick: () => session.end() }, "Log out")]);
  const ignored = chosen === name ? invalid : [name, ...invalid];
  fill("screen", el("div", { "data-key": subject }, session.needsLogin ? login.show(lastUser) : [
    ignored.length > 0 && el("p", { class: "problem" }, `Ignored, because it is not valid in this address: ${visible(ignored.join(", "))}`),
    part(() => module.show(path))]));
  if (subject === previous) return;
  scrollTo(0, 0);
  (session.needsLogin ? screen.querySelector("input") : screen).focus({ preventScroll: true });
  // On a narrow screen, not all tabs fit.
  document.querySelector("nav [aria-current]").scrollIntoView({ block: "nearest", inline: "nearest" });
}

function drawFreshness() {
  const { isResponding, isStale, readAt } = freshness();
  fill("age", readAt && el("span", { title: clock(readAt) }, `Updated ${ago((Date.now() - readAt) / 1000)} ago`));
  fill("stale", isStale && [el("b", {}, isResponding ? "Waiting for new data." : `${location.host} is not responding.`),
    readAt && ` This screen shows the state at ${clock(readAt)}.`]);
  screen.classList.toggle("stale", isStale && readAt !== undefined);
}

// Several clusters look the same.
fill("where", location.host);
addEventListener("hashchange", redraw);
// Nothing that one user has read stays for the next one.
addEventListener("session", () => {
  forget();
  resetScreenState();
  say("");
  if (session.needsLogin) suspendDialog();
  redraw();
  if (session.needsLogin) return;
  // Without authentication, before or now, the dialog has nothing that this user could not have read.
  resumeDialog(session.name === lastUser || !session.name || !lastUser);
  lastUser = session.name;
});
// The second click of a double click would hit what the first one has put in the button's place, such as Resume after Pause.
addEventListener("click", (event) => {
  if (event.detail < 2 || !(event.target instanceof HTMLButtonElement)) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });
addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || document.activeElement.matches("input, select, textarea") || document.querySelector("dialog")) return;
  const chosen = SCREENS.find(([, , , key]) => key === event.key);
  if (chosen) location.hash = `#/${chosen[0]}`;
  else if (event.key === "r") refresh();
  else if (event.key === "/") {
    event.preventDefault();
    screen.querySelector("input")?.focus();
  }
});
run(drawScreen, drawFreshness);
