// Shows what each database and user uses, and on request the largest keys of a database.

import { call } from "./client.js";
import { badge, card, form, html, note, table, update } from "./dom.js";
import { count, duration, percent, shortened, size, text, utf8 } from "./format.js";
import { gaps } from "./history.js";

/** @import { Page } from "./dom.js" */
/** @typedef {{db: number, keys: number, bytes: number, "fullest-node-bytes": number, "max-data": number, policy: string, full: number}} Database */
/** @typedef {{user: string, rate: number, commands: number, usec: number, "commands-per-second": number, "usec-per-second": number, "waited-usec-per-second": number}} User */
/** @typedef {{sampled: number, of: number, keys: {key: string, type: string, bytes: number}[], prefixes: {prefix: string, keys: number, bytes: number}[], missing: string[]}} Largest */

const PAUSE_MS = 2000;
const MAX_USERS = 100;

/** @param {Page} page */
export function showUsage({ root, run, poll }) {
  const db = html("input", { type: "number", min: 0, max: 255, value: 0, required: true });
  const prefix = html("input", { autocapitalize: "none" });
  const [figures, found] = [html("div", { class: "stack" }), html("div", { class: "stack" })];
  const sample = () =>
    run(async () => {
      const replies = await call([["SELECT", db.value], ["DYNAMO.LARGEST", "PREFIX", utf8(prefix.value)]]);
      const error = replies.find((it) => it instanceof Error);
      update(found, error ? [note(error.message)] : largest(replies[1]));
    });
  const fields = [html("label", {}, "Database ", db), html("label", {}, "Prefix ", prefix), html("button", { class: "primary" }, "Sample")];
  poll(async () => {
    /** @type {{databases: Database[], users: User[], missing: string[]}[]} */
    const [{ databases, users, missing }] = await call([["DYNAMO.USAGE"]]);
    update(figures, [html("div", {}, html("h1", {}, "Usage"), gaps(missing)), databaseCard(databases), userCard(users)]);
    if (!root.firstChild) root.append(figures, card("Largest keys", form("controls", sample, ...fields), found));
  }, () => PAUSE_MS);
}

/** @param {Database[]} databases */
function databaseCard(databases) {
  const limit = (/** @type {Database} */ it) => `${percent((100 * it["fullest-node-bytes"]) / it["max-data"])} of ${size(it["max-data"])}`;
  const rows = databases.map((it) => [
    String(it.db),
    count(it.keys),
    size(it.bytes),
    html("span", {}, it["max-data"] ? limit(it) : "–", it.full > 0 && [" ", badge("refuses data", "bad")]),
    text(it.policy),
  ]);
  const titles = ["Database", "Keys", "Data", "Limit on the fullest node", "Policy"];
  return card("Databases", rows.length ? table("Table of databases", titles, rows) : note("No database has keys."));
}

/** @param {User[]} users */
function userCard(users) {
  const busiest = users.toSorted((a, b) => b["usec-per-second"] - a["usec-per-second"]).slice(0, MAX_USERS);
  const rows = busiest.map((it) => [
    shortened(it.user, 100),
    count(it["commands-per-second"]),
    html("span", {}, it.rate ? count(it.rate) : "–", it["waited-usec-per-second"] > 0 && [" ", badge("waits", "warn")]),
    duration(it["usec-per-second"] / 1000),
    count(it.commands),
    duration(it.usec / 1000),
  ]);
  const titles = ["User", "Commands/s", "Limit", "Time per second", "All commands", "All time"];
  return card("Users", rows.length ? table("Table of users", titles, rows) : note("No client has connected."));
}

/** @param {Largest} reply */
function largest({ sampled, of, keys, prefixes, missing }) {
  if (!keys.length) return [gaps(missing), note(`None of ${count(sampled)} sampled keys matches.`)];
  const code = (/** @type {string} */ name) => html("code", {}, shortened(name, 200));
  return [
    html("div", {}, gaps(missing), note(`Estimated from ${count(sampled)} of ${count(of)} keys.`)),
    table("Table of prefixes", ["Prefix", "Keys", "Data"], prefixes.map((it) => [code(it.prefix), count(it.keys), size(it.bytes)])),
    table("Table of keys", ["Key", "Type", "Data"], keys.map((it) => [code(it.key), it.type, size(it.bytes)])),
  ];
}
