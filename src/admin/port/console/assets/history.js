// The pages that say what has happened: the cluster's events, and the slow commands and hot keys of all nodes.

import { call } from "./client.js";
import { badge, card, html, note, table, update } from "./dom.js";
import { count, duration, shortened, text, time } from "./format.js";

/** @import { Page } from "./dom.js" */
/** @typedef {{"at-ms": number, kind: string, text: string, nodes: string[]}} ClusterEvent */
/** @typedef {{at: number, "took-us": number, command: string[], client: string}} SlowCommand */

const PAUSE_MS = 5000;
const MAX_EVENTS = "500";
const MAX_ROWS = 100;

/** @param {string[]} nodes */
const named = (nodes) => (nodes.length > 3 ? `${nodes.length} nodes` : text(nodes.join(", ")));

/** @param {string[]} missing */
export const gaps = (missing) => html("p", {}, missing.length > 0 && [badge("incomplete", "warn"), ` ${text(missing.join("; "))}.`]);

/** @param {ClusterEvent[]} events Oldest first. */
export function eventList(events) {
  const rows = events.toReversed().map((event) =>
    html(
      "li",
      { class: "event" },
      html("span", { class: "muted" }, time(event["at-ms"])),
      html("span", {}, badge(event.kind, event.kind === "failover" ? "warn" : "")),
      html("p", {}, text(event.text)),
      note(`at ${named(event.nodes)}`),
    ),
  );
  return html("ul", { class: "rows" }, rows);
}

/** @param {Page} page */
export function showHistory({ root, poll }) {
  const [filter, list] = [html("input", { type: "search" }), html("div")];
  root.append(html("section", {}, html("h1", {}, "History"), html("label", { class: "controls" }, "Filter", filter), list));
  poll(async () => {
    /** @type {{events: ClusterEvent[], missing: string[]}[]} */
    const [{ events, missing }] = await call([["DYNAMO.EVENTS", MAX_EVENTS]]);
    const show = () => {
      const matching = events.filter((it) => text(`${it.kind} ${it.text}`).toLowerCase().includes(filter.value.trim().toLowerCase()));
      update(list, [gaps(missing), matching.length ? eventList(matching) : note("No event matches.")]);
    };
    filter.oninput = show;
    show();
  }, () => PAUSE_MS);
}

/** @param {Page} page */
export function showActivity({ root, poll }) {
  poll(async () => {
    /** @type {{nodes: Record<string, {slow: SlowCommand[], hot: [string, number][]}>, missing: string[]}[]} */
    const [{ nodes, missing }] = await call([["DYNAMO.ACTIVITY"]]);
    const slow = Object.entries(nodes).flatMap(([node, { slow }]) => slow.map((entry) => ({ ...entry, node })));
    const slowRows = slow.sort((a, b) => b.at - a.at).slice(0, MAX_ROWS).map((it) => [
      html("code", {}, shortened(it.command.join(" "), 300)),
      duration(it["took-us"] / 1000),
      time(it.at * 1000),
      text(it.node),
      text(it.client),
    ]);
    /** @type {Map<string, {rate: number, nodes: string[]}>} */
    const hot = new Map();
    for (const [node, reply] of Object.entries(nodes)) {
      for (const [key, rate] of reply.hot) {
        const known = hot.get(key) ?? { rate: 0, nodes: [] };
        hot.set(key, { rate: known.rate + rate, nodes: [...known.nodes, node] });
      }
    }
    const hottest = [...hot].sort((a, b) => b[1].rate - a[1].rate).slice(0, MAX_ROWS);
    const hotRows = hottest.map(([key, it]) => [html("code", {}, shortened(key, 300)), count(it.rate), named(it.nodes)]);
    update(root, [
      html("div", {}, html("h1", {}, "Activity"), gaps(missing)),
      card("Hot keys", hotRows.length ? table("Table of hot keys", ["Key", "Commands/s", "Through"], hotRows) : note("No key is in heavy use.")),
      card(
        "Slow commands",
        slowRows.length ? table("Table of slow commands", ["Command", "Took", "Time", "Node", "Client"], slowRows) : note("The slow logs are empty."),
      ),
    ]);
  }, () => PAUSE_MS);
}
