// Shows a planned change of the layout, and how far it has come.

import { card, html, note } from "./dom.js";
import { duration, size, text } from "./format.js";

/** @import { Overview } from "./overview.js" */
/**
 * The reply to DYNAMO.TRANSFERS.
 * @typedef {{
 *   change: {done: number, partitions: number, "waits-for": string[]} | null, "eta-ms": number | null, "bytes-per-second": number,
 * }} Transfers
 */

/** @param {Overview} overview @param {Transfers | Error} transfers */
export function changeCard({ changing, nodes }, transfers) {
  const change = transfers instanceof Error ? null : transfers.change;
  if (!changing && !change) return null;
  const who = ["joining", "leaving"].flatMap((part) => {
    const names = nodes.filter((it) => it.change === part).map((it) => text(it.name));
    return names.length ? [`${names.length > 3 ? `${names.length} nodes` : names.join(", ")} ${names.length > 1 ? "are" : "is"} ${part}`] : [];
  });
  const away = nodes.filter((it) => !it.report).map((it) => text(it.name));
  const section = card("Planned change", html("h1", {}, who.join("; ") || "Partitions are moving"));
  section.className = `verdict ${away.length ? "warn" : "planned"}`;
  if (transfers instanceof Error) section.append(note(transfers.message));
  else if (change) {
    const [eta, rate, waitsFor] = [transfers["eta-ms"], transfers["bytes-per-second"], change["waits-for"]];
    const facts = [
      `${change.done} of ${change.partitions} partitions have moved${rate ? `, at ${size(rate)}/s` : ""}.`,
      eta !== null && !away.length && `About ${duration(Math.max(1000, eta))} to go.`,
      waitsFor.length > 0 && `It waits for ${text(waitsFor.join(", "))}.`,
    ];
    section.append(html("progress", { value: change.done, max: change.partitions, "aria-label": "Partitions moved" }));
    section.append(html("p", {}, facts.filter(Boolean).join(" ")));
  }
  if (away.length) section.append(html("p", {}, `It needs every node, and has no answer from ${away.join(", ")}.`));
  return section;
}
