// The first page: is the cluster well?

import { call } from "./client.js";
import { badge, card, html, note, scrolling, table, update } from "./dom.js";
import { count, duration, size, text } from "./format.js";
import { drawRing, swatch } from "./ring.js";
import { charts, measure, orDash } from "./traffic.js";

/** @import { Page } from "./dom.js" */
/** @import { Rates } from "./traffic.js" */
/** @typedef {Record<string, number> & {version: string, client_latencies: number[]}} Report */
/**
 * The reply to DYNAMO.OVERVIEW.
 * @typedef {{
 *   node: string, "uptime-ms": number, verdict: string, contents: string, "latency-bounds-us": number[],
 *   problems: {grade: string, what: string, advice: string}[],
 *   nodes: {name: string, address: string, zone: string, state: string, report: Report | null}[],
 *   ring: (number | null)[][],
 * }} Overview
 */

/** A network cut yields a problem for each pair of nodes. */
const MAX_PROBLEMS = 50;
const MAX_UNFILTERED_NODES = 10;

/** @param {Page} page */
export function showOverview({ root, poll }) {
  const filter = html("input", { type: "search" });
  const search = html("label", { hidden: true }, "Name, zone or state ", filter);
  const [above, below, nodes, ring] = [html("div", { class: "stack" }), html("div", { class: "columns" }), html("div"), html("div")];
  const legend = note("Outside: who coordinates. Inside: the copies. Grey: no answer.");
  const middle = html("div", { class: "wide-and-narrow" }, card("Nodes", search, nodes), card("Ring", ring, legend));
  let nodeCount = 0;
  const refresh = async () => {
    const [overview, transfers] = await call([["DYNAMO.OVERVIEW"], ["DYNAMO.TRANSFERS"]]);
    const rates = measure(overview);
    const showNodes = () => update(nodes, [nodeTable(overview, rates, filter.value)]);
    nodeCount = overview.nodes.length;
    search.hidden = nodeCount <= MAX_UNFILTERED_NODES && !filter.value;
    filter.oninput = showNodes;
    showNodes();
    update(above, [verdict(overview), html("div", { class: "columns" }, charts())]);
    update(ring, [drawRing(overview)]);
    update(below, [transferCard(transfers), ...repairCards(overview)]);
    if (!root.firstChild) root.append(above, middle, below);
  };
  // Each refresh asks every node.
  poll(refresh, () => Math.max(1500, 100 * nodeCount));
}

/** @param {Overview} overview */
function verdict({ verdict, contents, node, problems }) {
  const sorted = problems.toSorted((a, b) => Number(b.grade === "BAD") - Number(a.grade === "BAD"));
  const rows = sorted.slice(0, MAX_PROBLEMS).map(({ grade, what, advice }) => {
    const parts = text(advice).split(/redynamo help (Redynamo\w+)/);
    const linked = parts.map((part, at) => (at % 2 ? html("a", { href: `#runbook?name=${part}` }, part) : part));
    return html("li", {}, html("p", {}, badge(grade === "BAD" ? "problem" : "warning", grade.toLowerCase()), " ", text(what)), note(linked));
  });
  return html(
    "section",
    { class: `verdict ${sorted[0]?.grade.toLowerCase() ?? "good"}` },
    html("h1", { "aria-live": "polite" }, text(verdict)),
    note(`${text(contents)}; as seen by ${text(node)}`),
    rows.length ? scrolling("Problems", html("ul", { class: "rows" }, rows)) : html("p", {}, "No problems found."),
    sorted.length > rows.length && note(`'redynamo doctor' lists ${count(sorted.length - rows.length)} more.`),
  );
}

/** @param {Overview} overview @param {Map<string, Rates>} rates @param {string} filter */
function nodeTable(overview, rates, filter) {
  const nodes = overview.nodes.map((node, at) => ({ ...node, at, owned: 0, coordinated: 0 }));
  for (const holders of overview.ring) {
    holders.forEach((at, place) => at !== null && nodes[at][place === 0 ? "coordinated" : "owned"]++);
  }
  const share = (/** @type {number} */ partitions) => (partitions ? `${count((100 * partitions) / overview.ring.length)} %` : "–");
  const shown = nodes.filter((it) => text(`${it.name} ${it.zone} ${it.state}`).toLowerCase().includes(filter.trim().toLowerCase()));
  const isWell = (/** @type {typeof nodes[0]} */ node) => Number(node.state === "live" && node.report !== null);
  shown.sort((a, b) => isWell(a) - isWell(b) || a.name.localeCompare(b.name, "en", { numeric: true }));
  const rows = shown.map(({ name, address, zone, state, report, at, owned, coordinated }) => [
    html("span", { title: text(address) }, swatch(overview, at), text(name)),
    report ? badge(state, state === "live" ? "good" : "warn") : badge(state === "live" ? "silent" : state, "bad"),
    text(zone),
    share(coordinated),
    share(owned),
    orDash(rates.get(name)?.commands, count),
    orDash(rates.get(name)?.latency, duration),
    orDash(report?.storage_disk_bytes, size),
    report?.disk_size_bytes ? size(report.disk_free_bytes) : "–",
    report?.version ?? "–",
  ]);
  const titles = ["Node", "State", "Zone", "Coordinates", "Holds", "Commands/s", "p99.9", "Data", "Disk free", "Version"];
  return rows.length ? table("Table of nodes", titles, rows) : note("No node matches.");
}

/** @param {Error | {change: {version: number, done: number, partitions: number, "waits-for": string[]} | null, "eta-ms": number | null}} reply */
function transferCard(reply) {
  if (reply instanceof Error) return card("Transfers", note(reply.message));
  if (!reply.change) return card("Transfers", html("p", {}, "No partition is moving."));
  const { version, done, partitions, "waits-for": waitsFor } = reply.change;
  return card(
    "Transfers",
    html("p", {}, `Layout ${version}: ${done} of ${partitions} partitions have moved.`),
    html("progress", { value: done, max: partitions, "aria-label": "Partitions moved" }),
    reply["eta-ms"] !== null && note(`About ${duration(reply["eta-ms"])} to go.`),
    waitsFor.length > 0 && note(`It waits for ${text(waitsFor.join(", "))}.`),
  );
}

/** @param {Overview} overview */
function repairCards({ nodes }) {
  const all = (/** @type {string} */ name) => nodes.map((node) => node.report?.[name] ?? 0);
  const sum = (/** @type {string} */ name) => all(name).reduce((total, value) => total + value, 0);
  const longest = (/** @type {string} */ name) => duration(1000 * Math.max(...all(name)));
  const repaired = ["read", "sync", "hint", "gap"].reduce((total, cause) => total + sum(`repaired_by_${cause}`), 0);
  return [
    card(
      "Hints",
      html("p", {}, `Writes kept for nodes that are away: ${count(sum("hints"))}`),
      sum("hints") > 0 && note(`${size(sum("hint_bytes"))}; the oldest has waited for ${longest("hints_oldest_seconds")}.`),
    ),
    card(
      "Repairs",
      html("p", {}, `Rows repaired since the nodes started: ${count(repaired)}`),
      note(`Oldest comparison of copies: ${longest("oldest_unverified_seconds")} ago. Overdue: ${count(sum("sync_overdue"))}.`),
    ),
  ];
}
