// Derives throughput, latency and errors from the nodes' counters, and draws them.

import { card, html, note, svg } from "./dom.js";
import { count, duration } from "./format.js";

/** @import { Overview } from "./overview.js" */
/** @typedef {{commands: number, errors: number, latency: number}} Rates A latency is NaN if no command has run. */

const WINDOW_MS = 300_000;
/** Counters that are further apart would show a long average as the current rate. */
const MAX_GAP_MS = 30_000;

/** @type {(Rates & {at: number, follows: boolean})[]} */
let samples = [];
/** @type {Overview | undefined} */
let previous;
let isCurrent = false;

/**
 * Adds a sample, and returns the rates of the nodes that have answered twice in a row.
 * @param {Overview} overview
 */
export function measure(overview) {
  const elapsed = overview["uptime-ms"] - (previous?.["uptime-ms"] ?? NaN);
  const before = new Map(elapsed > 0 && elapsed < MAX_GAP_MS ? previous?.nodes.map((node) => [node.name, node.report]) : []);
  const bounds = overview["latency-bounds-us"];
  const total = { commands: 0, errors: 0, buckets: [0, ...bounds].fill(0) };
  /** @type {Map<string, Rates>} */
  const rates = new Map();
  for (const { name, report } of overview.nodes) {
    const old = before.get(name);
    // Counters begin anew after a restart.
    if (!report || !old?.client_latencies.length || report.client_commands < old.client_commands) continue;
    const commands = ((report.client_commands - old.client_commands) * 1000) / elapsed;
    const errors = (Math.max(0, report.client_errors - old.client_errors) * 1000) / elapsed;
    const buckets = report.client_latencies.map((calls, at) => Math.max(0, calls - old.client_latencies[at]));
    rates.set(name, { commands, errors, latency: p999(buckets, bounds) });
    total.commands += commands;
    total.errors += errors;
    buckets.forEach((calls, at) => (total.buckets[at] += calls));
  }
  samples = samples.filter((sample) => sample.at > Date.now() - WINDOW_MS);
  if (rates.size) samples.push({ ...total, latency: p999(total.buckets, bounds), at: Date.now(), follows: isCurrent });
  [previous, isCurrent] = [overview, rates.size > 0];
  return rates;
}

/**
 * Interpolates within a bucket, as Prometheus does. Returns milliseconds.
 * @param {number[]} buckets @param {number[]} bounds
 */
function p999(buckets, bounds) {
  let rank = 0.999 * buckets.reduce((sum, calls) => sum + calls, 0);
  for (const [at, calls] of buckets.entries()) {
    const low = bounds[at - 1] ?? 0;
    if (calls > 0 && rank <= calls) return (low + ((bounds[at] ?? low) - low) * (rank / calls)) / 1000;
    rank -= calls;
  }
  return NaN;
}

/** @param {number | undefined} value @param {(value: number) => string} format */
export const orDash = (value, format) => (value === undefined || Number.isNaN(value) ? "–" : format(value));

export const charts = () => [
  chart("Commands per second", "commands", count),
  chart("Latency, p99.9", "latency", duration),
  chart("Errors per second", "errors", count),
];

/** @param {string} title @param {keyof Rates} name @param {(value: number) => string} format */
function chart(title, name, format) {
  const peak = Math.max(0, ...samples.map((sample) => sample[name] || 0));
  const span = Math.max(10_000, Date.now() - (samples[0]?.at ?? Date.now()));
  const steps = samples.map((sample, at) => {
    if (Number.isNaN(sample[name])) return "";
    const isJoined = sample.follows && samples[at - 1]?.[name] >= 0;
    return `${isJoined ? "L" : "M"}${99 - (98 * (Date.now() - sample.at)) / span} ${97 - (94 * sample[name]) / (peak || 1)}h0`;
  });
  const frame = { class: "chart", viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true };
  return card(
    title,
    html("p", { class: "figure" }, orDash(isCurrent ? samples.at(-1)?.[name] : undefined, format)),
    svg("svg", frame, svg("path", { d: steps.join("") })),
    note(isCurrent ? `${peak ? `peak ${format(peak)}` : "none"} in the last ${duration(span)}` : "measuring…"),
  );
}
