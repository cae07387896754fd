// Finds the keys that have concurrent values, shows the values of one side by side, and resolves them.

import { Unreachable, call } from "./client.js";
import { badge, button, card, form, html, note, table } from "./dom.js";
import { count, escaped, shortened, size, text, time, unescaped } from "./format.js";

/** @import { Page } from "./dom.js" */
/** @typedef {{value: string, actor: string, counter: number, stamp: number, expires: number}} Sibling */
/** @typedef {{name: string, zone: string, role: string, live: boolean, coordinator: boolean, holds: string[] | null}} Owner */
/** @typedef {{context: string, value: string | null, siblings: Sibling[], runs: unknown[], collections?: {kind: string, count: number}[]}} Versions */

const PAGE_SIZE = 100;
const MAX_SHOWN_BYTES = 65_536;

/** @param {Sibling} it */
const dotOf = (it) => `${it.actor}:${it.counter}`;

/** @param {Record<string, string>} query */
const address = (query) => `#siblings?${new URLSearchParams(query)}`;

/** @param {string[]} place A key, and perhaps FIELD or MEMBER with a name. */
const label = ([key, word, name]) => [
  html("code", {}, shortened(key, 300)),
  ...(word ? [` ${word.toLowerCase()} `, html("code", {}, shortened(name, 300))] : []),
];

/** @param {Page} page */
export function showSiblings(page) {
  const search = { db: page.query.get("db") ?? "0", collections: page.query.get("collections") ?? "" };
  const key = page.query.get("key");
  if (key === null) return showList(page, search);
  const word = ["FIELD", "MEMBER"].find((it) => page.query.has(it));
  const place = [unescaped(key), ...(word ? [word, unescaped(page.query.get(word) ?? "")] : [])];
  page.run(() => showKey(page, search, place, ""));
}

/** @param {Page} page @param {{db: string, collections: string}} search */
function showList({ root, run }, search) {
  const db = html("input", { type: "number", min: 0, value: search.db, required: true });
  const collections = html("input", { type: "checkbox", checked: search.collections !== "" });
  const submit = () => {
    history.replaceState(null, "", address({ db: db.value, collections: collections.checked ? "yes" : "" }));
    dispatchEvent(new Event("hashchange"));
  };
  const [list, status] = [html("ul", { class: "rows" }), html("p", { role: "status" })];
  let cursor = "0";
  const find = async () => {
    const goal = list.children.length + PAGE_SIZE;
    [status.textContent, more.hidden] = ["Searching…", true];
    const isDone = await run(async () => {
      do {
        const [[next, places]] = await call([["DYNAMO.SIBLINGS", cursor, ...(search.collections ? ["COLLECTIONS"] : [])]], search.db);
        cursor = next;
        for (const [key, word, name] of places) {
          const href = address({ ...search, key: escaped(key), ...(word ? { [word]: escaped(name) } : {}) });
          list.append(html("li", {}, html("a", { href }, label([key, word, name]))));
        }
      } while (cursor !== "0" && list.children.length < goal && root.isConnected);
    });
    more.hidden = isDone && cursor === "0";
    status.textContent = `${list.children.length ? count(list.children.length) : "None"} found${more.hidden ? "" : " so far"}.`;
  };
  const more = button("Search further", find);
  const controls = [
    html("label", {}, "Database ", db),
    html("label", {}, collections, " Also in hashes and sorted sets (reads all their elements)"),
    html("button", {}, "Search"),
  ];
  const about = note("Siblings are values that were written without knowing of each other. Clients read the latest until one is chosen.");
  root.append(html("section", {}, html("h1", {}, "Siblings"), about, form("controls", submit, ...controls), status, list, more));
  find();
}

/** @param {Page} page @param {{db: string, collections: string}} search @param {string[]} place @param {string} outcome */
async function showKey(page, search, place, outcome) {
  const [key, ...element] = place;
  const replies = await call([["DYNAMO.GET", ...place], ["DYNAMO.WHERE", key], ["DYNAMO.OVERVIEW"]], search.db);
  /** @type {Versions} */
  const { context, value, siblings, runs, collections = [] } = replies[0];
  const writers = replies[2].writers ?? {};
  const remaining = siblings.length + collections.length;

  /** The context names what this page shows, so a value that was written meanwhile stays. @param {string} question @param {string[]} command */
  const write = (question, command) => {
    if (page.root.inert || !confirm(question)) return;
    page.root.inert = true;
    return page.run(async () => {
      try {
        // Writing a value whose time has run out would delete all others with it.
        const [current] = await call([["DYNAMO.GET", ...place]], search.db);
        const isGone = (/** @type {Sibling} */ shown) => !current.siblings.map(dotOf).includes(dotOf(shown));
        if (siblings.some(isGone)) return await showKey(page, search, place, "Not done, since a value has expired or was replaced. ");
        await call([command], search.db);
      } catch (error) {
        throw error instanceof Unreachable ? new Error(`${error.message} The change may or may not have been made.`) : error;
      } finally {
        page.root.inert = false;
      }
      page.root.replaceChildren(note("Done."));
      await showKey(page, search, place, "Done. ");
    });
  };
  /** @param {string} chosen @param {number} expires */
  const keep = (chosen, expires) =>
    write("Replace all values shown with this one?", ["DYNAMO.PUT", key, context, chosen, ...(expires < 0 ? [] : ["PXAT", String(expires)]), ...element]);

  const values = siblings.map((it, at) =>
    card(
      `Value ${at + 1}`,
      html("pre", { tabindex: 0 }, shortened(it.value, MAX_SHOWN_BYTES)),
      html("p", {}, `Written at ${text(writers[it.actor] ?? `the node with actor id ${it.actor}`)}, ${time(it.stamp)}`),
      note(`${size(it.value.length)}, ${it.expires < 0 ? "no expiry" : `expires ${time(it.expires)}`} `, at === 0 && remaining > 1 && badge("latest", "")),
      remaining > 1 && button(`Keep value ${at + 1}`, () => keep(it.value, it.expires), "primary"),
    ),
  );
  const types = collections.map(({ kind, count: elements }) =>
    card(
      `A ${kind}`,
      html("p", {}, `Elements: ${count(elements)}`),
      remaining > 1 && button(`Delete the ${kind}`, () => write(`Delete the ${kind}?`, ["DYNAMO.DEL", key, context, "KIND", kind])),
    ),
  );
  const state = ["It does not exist.", "It has one value."][remaining] ?? `It has ${remaining} concurrent values.`;
  const heading = html(
    "section",
    {},
    html("p", {}, html("a", { href: address(search) }, `All siblings in database ${search.db}`)),
    html("h1", {}, label(place)),
    html("p", { role: "status" }, outcome + state),
    runs.length > 0 && note(`With its increments it reads as ${shortened(value ?? "", 40)}. Keeping a value drops the increments.`),
  );
  page.root.replaceChildren(heading, html("div", { class: "columns" }, values, types));
  if (siblings.length > 1 && value !== null && value.length <= MAX_SHOWN_BYTES) {
    const merged = html("textarea", { rows: 4, spellcheck: "false", "aria-label": "Merged value" });
    merged.value = escaped(value);
    const actions = [
      button("Write this value", () => keep(unescaped(merged.value), siblings[0].expires)),
      button("Delete all values", () => write("Delete all values shown?", ["DYNAMO.DEL", key, context, ...element])),
    ];
    const help = note("Type \\xNN for any byte, and \\\\ for a backslash. It gets the expiry of value 1.");
    page.root.append(card("Or merge them", merged, help, html("div", { class: "controls" }, actions)));
  }
  page.root.append(card("Owners", replies[1] instanceof Error ? note(replies[1].message) : owners(replies[1].nodes, element.length ? [] : siblings)));
}

/** @param {Owner[]} nodes @param {Sibling[]} siblings */
function owners(nodes, siblings) {
  const rows = nodes.filter((node) => node.role === "owner").map((node) => [
    text(node.name) + (node.coordinator ? " (coordinates)" : ""),
    text(node.zone),
    node.holds ? badge("live", "good") : badge("no answer", "bad"),
    ...siblings.map((it) => (node.holds ? (node.holds.includes(dotOf(it)) ? "has it" : "not yet") : "?")),
  ]);
  return table("Table of owners", ["Node", "Zone", "State", ...siblings.map((_, at) => `Value ${at + 1}`)], rows);
}
