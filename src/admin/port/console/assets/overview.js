// The first page: is the cluster well?

import { changeCard } from "./change.js";
import { drawChart } from "./chart.js";
import { call } from "./client.js";
import { rememberConsoles } from "./consoles.js";
import { badge, card, html, note, scrolling, table, update } from "./dom.js";
import { compact, count, duration, orDash, percent, size, text } from "./format.js";
import { eventList } from "./history.js";
import { colour, drawRing, swatch } from "./ring.js";
import { lastHour, measure } from "./traffic.js";

/** @import { Page } from "./dom.js" */
/** @import { ClusterEvent } from "./history.js" */
/** @import { Rates } from "./traffic.js" */
/** @typedef {Record<string, number> & {version: string, client_latencies: number[], samples: string | null, console: string | null}} Report */
/**
 * The reply to DYNAMO.OVERVIEW.
 * @typedef {{
 *   node: string, "uptime-ms": number, "now-ms": number, "sample-ms": number, "latency-bounds-us": number[],
 *   verdict: string, contents: string, link: string | null, changing: boolean, "backups-scheduled": boolean,
 *   problems: {grade: string, what: string, advice: string}[],
 *   nodes: {name: string, address: string, zone: string, state: string, change: string | null, report: Report | null}[],
 *   ring: (number | null)[][],
 * }} Overview
 */

/** A network cut yields a problem for each pair of nodes. */
const MAX_PROBLEMS = 50;
const MAX_UNFILTERED_NODES = 10;
const MAX_MARKS = "100";
const LATEST_EVENTS = 4;
const EVENTS_EVERY_MS = 5000;
const SHORTEST_CHART_MS = 120_000;

/** @param {Page} page */
export function showOverview({ root, poll }) {
  const filter = html("input", { type: "search" });
  const search = html("label", { hidden: true }, "Name, zone or state ", filter);
  const [above, below] = [html("div", { class: "stack" }), html("div", { class: "stack" })];
  const nodes = html("div");
  const legend = note("Commands come from a node's own clients. Runs are what it does as coordinator, for the clients of any node.");
  let [nodeCount, eventsDueAt] = [0, 0];
  /** @type {ClusterEvent[]} */
  let events = [];
  const refresh = async () => {
    const askEvents = Date.now() >= eventsDueAt ? [["DYNAMO.EVENTS", MAX_MARKS]] : [];
    const [overview, transfers, history] = await call([["DYNAMO.OVERVIEW"], ["DYNAMO.TRANSFERS"], ...askEvents]);
    // Each refusal would go to the ACL log.
    if (askEvents.length) [events, eventsDueAt] = history instanceof Error ? [[], Infinity] : [history.events, Date.now() + EVENTS_EVERY_MS];
    rememberConsoles(overview);
    const rates = measure(overview);
    const showNodes = () => update(nodes, [nodeTable(overview, rates.nodes, filter.value)]);
    nodeCount = overview.nodes.length;
    search.hidden = nodeCount <= MAX_UNFILTERED_NODES && !filter.value;
    filter.oninput = showNodes;
    showNodes();
    const { traffic, load } = charts(overview, rates.total, events);
    const change = changeCard(overview, transfers);
    const ring = card("Ring", html("div", { class: "beside" }, drawRing(overview), note("Outside: who coordinates. Inside: the copies. Grey: no answer.")));
    update(above, [html("div", { class: "stack" }, change, verdict(overview)), traffic]);
    update(below, [
      html("div", { class: "columns" }, load, ring),
      ...(events.length ? [card("Latest events", eventList(events.slice(-LATEST_EVENTS)))] : []),
      html("div", { class: "columns" }, repairCards(overview)),
    ]);
    if (!root.firstChild) root.append(above, card("Nodes", search, nodes, legend), below);
  };
  // Each refresh asks every node.
  poll(refresh, () => Math.max(1500, 100 * nodeCount));
}

/** @param {Overview} overview @param {Rates | undefined} now @param {ClusterEvent[]} events */
function charts(overview, now, events) {
  const hour = lastHour(overview);
  const to = Math.max(overview["now-ms"], hour.total.at(-1)?.at ?? 0);
  const period = { from: Math.min(to - SHORTEST_CHART_MS, hour.total[0]?.at ?? to), to, sampleMs: overview["sample-ms"], events };
  /** @param {typeof hour.total} series @param {keyof Rates} name */
  const points = (series, name) => series.map((it) => ({ at: it.at, value: it[name] }));
  /** @param {string} title @param {keyof Rates} name @param {(value: number) => string} format */
  const ofCluster = (title, name, format, axis = format) =>
    card(title, html("p", { class: "figure" }, orDash(now?.[name], format)), drawChart(title, [{ name: title, points: points(hour.total, name) }], axis, period));
  /** @param {string} title @param {keyof Rates} name @param {(value: number) => string} format */
  const ofNodes = (title, name, format) => {
    const lines = hour.nodes.map((series, at) => ({ name: text(overview.nodes[at].name), colour: colour(overview, at), points: points(series, name) }));
    return card(title, drawChart(title, lines, format, period));
  };
  const cards = [ofCluster("Commands per second", "commands", count, compact), ofCluster("Latency, p99.9", "latency", duration), ofCluster("Errors per second", "errors", count, compact)];
  const hasJustStarted = (/** @type {Report | null} */ report) => report !== null && report.uptime_in_seconds * 1000 < 2 * period.sampleMs;
  const lacking = overview.nodes.filter((it, at) => !hour.nodes[at].length && !hasJustStarted(it.report)).map((it) => text(it.name));
  const gap = lacking.length > 0 && note(`The charts have no figures of ${lacking.length > 3 ? `${lacking.length} nodes` : lacking.join(", ")}.`);
  return {
    traffic: html("div", {}, html("div", { class: "columns" }, cards), gap),
    load: [ofNodes("CPU of each node", "cpu", percent), ofNodes("Memory of each node", "memory", size)],
  };
}

/** @param {Overview} overview */
function verdict({ verdict, contents, link, node, problems }) {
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
    link ? note(`This site is ${text(link)}`) : null,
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
  const share = (/** @type {number} */ partitions) => (partitions ? percent((100 * partitions) / overview.ring.length) : "–");
  const shown = nodes.filter((it) => text(`${it.name} ${it.zone} ${it.state}`).toLowerCase().includes(filter.trim().toLowerCase()));
  const isWell = (/** @type {typeof nodes[0]} */ node) => Number(node.state === "live" && node.report !== null);
  shown.sort((a, b) => isWell(a) - isWell(b) || a.name.localeCompare(b.name, "en", { numeric: true }));
  const rows = shown.map(({ name, address, zone, state, change, report, at, owned, coordinated }) => [
    html("span", { title: text(address) }, swatch(overview, at), text(name)),
    stateBadge(state, change, report !== null),
    text(zone),
    share(coordinated),
    share(owned),
    orDash(rates.get(name)?.commands, count),
    // A single node runs its commands without coordinating them.
    orDash(rates.get(name)?.[nodes.length > 1 ? "coordinated" : "commands"], count),
    orDash(rates.get(name)?.latency, duration),
    orDash(rates.get(name)?.cpu, percent),
    orDash(report?.used_memory_rss, size),
    orDash(report?.storage_disk_bytes, size),
    report?.disk_size_bytes ? size(report.disk_free_bytes) : "–",
    orDash(report?.uptime_in_seconds, (seconds) => duration(1000 * seconds)),
    report?.version ?? "–",
  ]);
  const titles = ["Node", "State", "Zone", "Coordinates", "Holds", "Commands/s", "Runs/s", "p99.9", "CPU", "Memory", "Data", "Disk free", "Up", "Version"];
  return rows.length ? table("Table of nodes", titles, rows) : note("No node matches.");
}

/** @param {string} state @param {string | null} change @param {boolean} answers */
function stateBadge(state, change, answers) {
  if (!answers) return badge(state === "live" ? "silent" : state, "bad");
  if (change && ["live", "catching up"].includes(state)) return badge(change, "planned");
  return badge(state, state === "live" ? "good" : "warn");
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
