// Draws lines over time, with both axes, and a mark for each event.

import { svg } from "./dom.js";
import { size, text, time } from "./format.js";

/** @import { ClusterEvent } from "./history.js" */
/** @typedef {{from: number, to: number, sampleMs: number, events: ClusterEvent[]}} Period */
/** @typedef {{name: string, colour?: string, points: {at: number, value: number}[]}} Line */

const [LEFT, RIGHT, TOP, BOTTOM] = [56, 352, 10, 100];
/** Events that are closer than this share a mark. */
const MARK_WIDTH = 8;
const MINUTE_MS = 60_000;

/**
 * Returns the top of an axis: a round number whose half is round too.
 * @param {number} peak @param {number} base 1024 for bytes.
 */
function ceiling(peak, base) {
  const unit = base ** Math.floor(Math.log(peak) / Math.log(base));
  const power = 10 ** Math.floor(Math.log10(peak / unit));
  return unit * Math.min(base, power * ([1, 2, 4, 6, 8].find((it) => it * power * unit >= peak) ?? 10));
}

/** @param {string} title @param {Line[]} lines @param {(value: number) => string} format @param {Period} period */
export function drawChart(title, lines, format, { from, to, sampleMs, events }) {
  const peak = lines.flatMap((line) => line.points).reduce((most, it) => Math.max(most, it.value || 0), 0);
  const top = ceiling(peak || 1, format === size ? 1024 : 1000);
  const x = (/** @type {number} */ at) => (LEFT + ((RIGHT - LEFT) * (at - from)) / (to - from)).toFixed(1);
  const y = (/** @type {number} */ value) => (BOTTOM - ((BOTTOM - TOP) * value) / top).toFixed(1);

  const levels = [0, top / 2, top].flatMap((value) => [
    svg("path", { class: "grid", d: `M${LEFT} ${y(value)}H${RIGHT}` }),
    svg("text", { x: LEFT - 6, y: y(value), dy: 4, "text-anchor": "end" }, value ? format(value) : "0"),
  ]);
  const step = MINUTE_MS * ([1, 2, 5].find((it) => to - from <= 4 * it * MINUTE_MS) ?? 15);
  const times = [];
  for (let at = Math.ceil(from / step) * step; at <= to; at += step) {
    times.push(svg("path", { class: "grid", d: `M${x(at)} ${BOTTOM}v4` }));
    times.push(svg("text", { x: x(at), y: BOTTOM + 17, "text-anchor": "middle" }, time(at).slice(11, 16)));
  }
  /** @type {ClusterEvent[][]} */
  const groups = [];
  for (const event of events.filter((it) => it["at-ms"] >= from && it["at-ms"] <= to)) {
    const last = groups.at(-1);
    if (last && Number(x(event["at-ms"])) - Number(x(last[0]["at-ms"])) < MARK_WIDTH) last.push(event);
    else groups.push([event]);
  }
  const marks = groups.map((group) => {
    const label = svg("title", {}, group.map((it) => `${time(it["at-ms"]).slice(11)} ${text(it.text)}`).join("\n"));
    const tone = group.some((it) => it.kind === "failover") ? "warn" : "";
    return svg("path", { class: `mark ${tone}`, d: `M${x(group[0]["at-ms"])} ${BOTTOM}V${TOP - 3}l-4 -6h8l-4 6` }, label);
  });
  const paths = lines.map(({ name, colour, points }) => {
    const known = points.filter((it) => !Number.isNaN(it.value));
    const isJoined = (/** @type {number} */ at) => known[at]?.at - known[at - 1]?.at <= sampleMs;
    // A point without neighbours is drawn as a dot.
    const steps = known.map((it, at) => `${isJoined(at) ? "L" : "M"}${x(it.at)} ${y(it.value)}${isJoined(at) || isJoined(at + 1) ? "" : "a1 1 0 1 0 .1 0"}`);
    return svg("path", { class: "line", d: steps.join(""), stroke: colour ?? "currentColor" }, svg("title", {}, name));
  });
  const frame = { class: "chart", viewBox: "0 0 370 122", role: "img", "aria-label": `${title}: at most ${format(peak)} since ${time(from)}` };
  return svg("svg", frame, levels, times, marks, paths);
}
