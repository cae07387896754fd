// Shows the page that the address names, the login form, and errors.

import { showBackups } from "./backups.js";
import { LoginNeeded, Unreachable, isLoggedIn, logIn, logOut } from "./client.js";
import { learnConsoles, otherConsoles } from "./consoles.js";
import { form, html, note } from "./dom.js";
import { time, utf8 } from "./format.js";
import { showActivity, showHistory } from "./history.js";
import { showOverview } from "./overview.js";
import { showRunbook } from "./runbook.js";
import { showSiblings } from "./siblings.js";
import { showUsage } from "./usage.js";

/** The pages of the menu, by title. */
const MENU = {
  Overview: showOverview,
  History: showHistory,
  Activity: showActivity,
  Usage: showUsage,
  Siblings: showSiblings,
  Backups: showBackups,
};
const PAGES = new Map(Object.entries({ ...MENU, runbook: showRunbook }).map(([title, show]) => [title.toLowerCase(), show]));
/** A node that hangs gives no error for a long time. */
const LATE_MS = 5000;

const [main, notice, account] = ["main", "#notice", "#account"].map((it) => /** @type {HTMLElement} */ (document.querySelector(it)));

/** @param {string} message @param {(Node | string)[]} links */
function notify(message, links = []) {
  const fresh = html("div", {}, message, links);
  // Screen readers announce each change.
  if (notice.textContent !== fresh.textContent) notice.replaceChildren(...fresh.childNodes);
  if (!message) main.classList.remove("stale");
}

/** @param {unknown} error */
const messageOf = (error) => (error instanceof Error ? error.message : String(error));

function navigate() {
  const [wanted, query] = location.hash.slice(1).split("?");
  const name = PAGES.has(wanted) ? wanted : "overview";
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.getAttribute("href") === `#${name}` ? "page" : null;
  const root = html("div", { class: "stack" });
  main.replaceChildren(root);
  account.hidden = false;
  account.textContent = isLoggedIn() ? "Log out" : "Log in";
  notify("");
  let shownAt = 0;

  /** @param {string} message @param {boolean} isGone */
  const warn = (message, isGone) => {
    if (!root.isConnected) return;
    notify(shownAt ? `${message} This page shows the state of ${time(shownAt)}.` : message, isGone ? otherConsoles() : []);
    main.classList.toggle("stale", shownAt > 0);
  };

  /** @param {() => Promise<void>} work */
  const run = async (work) => {
    try {
      await work();
      if (root.isConnected) notify("");
      learnConsoles();
      return true;
    } catch (error) {
      if (error instanceof LoginNeeded && root.isConnected) showLogin(error.message);
      else warn(messageOf(error), error instanceof Unreachable);
      return false;
    }
  };

  /** @param {() => Promise<void>} work @param {() => number} pauseMs */
  const poll = async (work, pauseMs) => {
    while (root.isConnected) {
      const late = setTimeout(warn, LATE_MS, "This node does not answer.", true);
      if (await run(work)) shownAt = Date.now();
      clearTimeout(late);
      await new Promise((resolve) => setTimeout(resolve, pauseMs()));
      // A tab in the background asks for nothing.
      if (document.hidden && root.isConnected) {
        main.classList.add("stale");
        await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
      }
    }
  };

  PAGES.get(name)?.({ root, query: new URLSearchParams(query), run, poll });
}

/** @param {string} reason */
function showLogin(reason) {
  const user = html("input", { value: "default", autocomplete: "username", autocapitalize: "none", required: true });
  const password = html("input", { type: "password", autocomplete: "current-password" });
  const submit = () =>
    logIn(utf8(user.value.trim()), utf8(password.value)).then(navigate, (error) => {
      notify(messageOf(error));
      password.select();
    });
  const fields = [html("label", {}, "User", user), html("label", {}, "Password", password), html("button", { class: "primary" }, "Log in")];
  const heading = [html("h1", {}, "Log in"), note("Use a user of this cluster, as with redis-cli.")];
  main.replaceChildren(html("section", { class: "login" }, heading, form("stack", submit, ...fields)));
  main.classList.remove("stale");
  account.hidden = true;
  notify(reason);
  password.focus();
}

document.querySelector("nav")?.append(...Object.keys(MENU).map((title) => html("a", { href: `#${title.toLowerCase()}` }, title)));
account.addEventListener("click", () => (isLoggedIn() ? logOut().then(navigate, navigate) : showLogin("")));
addEventListener("hashchange", () => {
  navigate();
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
});
navigate();
