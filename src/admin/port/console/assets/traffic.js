// Turns the nodes' counters into current rates, and their samples of the last hour into series.

/** @import { Overview, Report } from "./overview.js" */
/** @typedef {{ms: number, cpu: number, memory: number, counts: number[]}} Sample What a node did in `ms` milliseconds. */
/** @typedef {{commands: number, errors: number, coordinated: number, latency: number, cpu: number, memory: number}} Rates NaN is unknown. */

const HOUR_MS = 3_600_000;
/** Counters that are further apart would show a long average as the current rate. */
const MAX_GAP_MS = 30_000;

/** @type {Overview | undefined} */
let previous;
/**
 * Each node's samples by their end. They stay when the node dies or restarts.
 * @type {Map<string, Map<number, Sample>>}
 */
const kept = new Map();

/** @param {Report} it The order is that of a sample's counts. */
const countsOf = (it) => [it.client_commands, it.client_errors, it.coordinated_steps ?? NaN, it.coordinated_quorums ?? NaN, ...it.client_latencies];

/**
 * Takes in a reply, and returns the current rates of each node and of all together.
 * @param {Overview} overview
 */
export function measure(overview) {
  const ms = overview["uptime-ms"] - (previous?.["uptime-ms"] ?? NaN);
  const before = new Map(ms > 0 && ms < MAX_GAP_MS ? previous?.nodes.map((node) => [node.name, node.report]) : []);
  previous = overview;
  keepSamples(overview);
  /** @type {Map<string, Sample>} */
  const current = new Map();
  for (const { name, report } of overview.nodes) {
    if (!report) continue;
    const old = before.get(name);
    // Counters begin anew after a restart.
    if (old?.client_latencies.length && report.client_commands >= old.client_commands && report.cpu_ms >= old.cpu_ms) {
      const then = countsOf(old);
      const counts = countsOf(report).map((now, at) => Math.max(0, now - then[at]));
      current.set(name, { ms, cpu: report.cpu_ms - old.cpu_ms, memory: report.used_memory_rss, counts });
    } else {
      const [end, latest] = [...(kept.get(name) ?? [])].at(-1) ?? [0];
      if (latest && end > overview["now-ms"] - MAX_GAP_MS) current.set(name, latest);
    }
  }
  const bounds = overview["latency-bounds-us"];
  const nodes = new Map([...current].map(([name, sample]) => [name, ratesOf([sample], bounds)]));
  return { nodes, total: current.size ? ratesOf([...current.values()], bounds) : undefined };
}

/** @param {Overview} overview */
function keepSamples(overview) {
  for (const { name, report } of overview.nodes) {
    const samples = kept.get(name) ?? new Map();
    for (const sample of (report?.samples ?? "").split(" ").filter(Boolean)) {
      const [endS, ms, cpu, kb, ...counts] = sample.split(",").map(Number);
      samples.set(endS * 1000, { ms, cpu, memory: kb * 1024, counts });
    }
    kept.set(name, samples);
  }
  for (const samples of kept.values()) for (const end of samples.keys()) if (end < overview["now-ms"] - HOUR_MS) samples.delete(end);
}

/**
 * Returns the rates of the last hour by time, for each node and for all together.
 * @param {Overview} overview
 */
export function lastHour(overview) {
  const bounds = overview["latency-bounds-us"];
  /** @type {Map<number, Sample[]>} */
  const byEnd = new Map();
  for (const samples of kept.values()) for (const [end, sample] of samples) byEnd.set(end, [...(byEnd.get(end) ?? []), sample]);
  /** @param {[number, Sample[]][]} samples */
  const series = (samples) => samples.map(([at, all]) => ({ at, ...ratesOf(all, bounds) })).sort((a, b) => a.at - b.at);
  const nodes = overview.nodes.map(({ name }) => series([...(kept.get(name) ?? [])].map(([end, sample]) => [end, [sample]])));
  return { nodes, total: series([...byEnd]) };
}

/** @param {Sample[]} samples Those of different nodes at one time. @param {number[]} bounds @returns {Rates} */
function ratesOf(samples, bounds) {
  const sum = (/** @type {(it: Sample) => number} */ part) => samples.reduce((total, it) => total + part(it), 0);
  const rate = (/** @type {number} */ at) => sum((it) => (it.counts[at] * 1000) / it.ms);
  const buckets = [0, ...bounds].map((_, at) => rate(4 + at));
  const [cpu, memory] = [sum((it) => (100 * it.cpu) / it.ms), sum((it) => it.memory)];
  // Steps miss unfenced writes, and one quorum can serve many steps.
  return { commands: rate(0), errors: rate(1), coordinated: Math.max(rate(2), rate(3)), latency: p999(buckets, bounds), cpu, memory };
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
