// Draws the ring of partitions: the outer band shows their coordinators, and each inner band one of their copies.

import { svg } from "./dom.js";
import { text } from "./format.js";

/** @import { Overview } from "./overview.js" */

/** Neither red nor green, which stand for states. */
const COLOURS = ["#3f7fd9", "#b5449e", "#25aab5", "#c9923a", "#8a6be0", "#5d7488", "#e58ab8", "#8fb8ee"];

/** @param {Overview} overview @param {number} at */
export const colour = (overview, at) => (overview.nodes[at].report ? COLOURS[at % COLOURS.length] : "#8884");

/** @param {Overview} overview @param {number} at */
export const swatch = (overview, at) =>
  svg("svg", { class: "swatch", "aria-hidden": true }, svg("rect", { width: "100%", height: "100%", fill: colour(overview, at) }));

/** @param {Overview} overview */
export function drawRing(overview) {
  // The order of owners means nothing to a reader, and sorting them joins neighbours into long arcs.
  const ring = overview.ring.map(([coordinator, ...owners]) => [coordinator, ...owners.sort((a, b) => Number(a) - Number(b))]);
  const copies = Math.max(...ring.map((nodes) => nodes.length - 1));
  const width = 39 / Math.max(3, copies);
  const paths = [];
  for (let band = 0; band <= copies; band++) {
    const radius = band === 0 ? 95 : 84 - (band - 0.5) * width;
    /** @param {number} at */
    const point = (at) => {
      const angle = (2 * Math.PI * at) / ring.length;
      return `${(radius * Math.sin(angle)).toFixed(2)} ${(-radius * Math.cos(angle)).toFixed(2)}`;
    };
    /** @type {Map<number, string>} */
    const arcs = new Map();
    for (let from = 0, to = 1; from < ring.length; from = to++) {
      const node = ring[from][band];
      while (to < ring.length && ring[to][band] === node) to++;
      if (node === null || node === undefined) continue;
      // One arc cannot be a whole circle.
      const halves = [(from + to) / 2, to].map((end) => `A${radius} ${radius} 0 0 1 ${point(end)}`);
      arcs.set(node, `${arcs.get(node) ?? ""}M${point(from)}${halves.join("")}`);
    }
    for (const [node, d] of arcs) {
      const title = svg("title", {}, `${text(overview.nodes[node].name)} ${band === 0 ? "coordinates" : "holds a copy"}`);
      paths.push(svg("path", { d, stroke: colour(overview, node), "stroke-width": band === 0 ? 8 : width * 0.85 }, title));
    }
  }
  const label = [svg("text", { y: -2 }, String(ring.length)), svg("text", { y: 15 }, "partitions")];
  const frame = { class: "ring", viewBox: "-100 -100 200 200", role: "img", "aria-label": "The ring; the table of nodes has its figures" };
  return svg("svg", frame, paths, label);
}
