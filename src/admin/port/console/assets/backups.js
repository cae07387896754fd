// Lists the backups and the spans of the archive, shows one in progress, and starts one.

import { call } from "./client.js";
import { badge, card, form, html, note, table, update } from "./dom.js";
import { count, duration, size, text, time } from "./format.js";

/** @import { Page } from "./dom.js" */
/** @import { Overview } from "./overview.js" */
/** @typedef {{stage: string, name: string | null, running: boolean, rows: number, "took-ms": number, error: string | null, shared: boolean, "last-good-ms": number | null}} Status */
/** @typedef {{name: string, began: string | null, nodes: number | null, verified: number, bytes: number, complete: boolean | null, missing: string[], unreachable: string[], archive?: string | null}} Backup */
/** @typedef {{name: string, own: boolean, spans: {from: string, to: string}[], missing: string[]}} Archive */

const PAUSE_MS = 2000;
/** Each listing reads the bucket. */
const LIST_EVERY_MS = 60_000;

/** @param {Page} page */
export function showBackups({ root, run, poll }) {
  const name = html("input", { required: true, maxlength: 64, pattern: "[\\w\\-][\\w.\\-]*", title: "Letters, digits, dots, dashes and underscores" });
  const [state, list, outcome] = [html("div"), html("div"), html("p", { role: "status" })];
  const begin = () =>
    run(async () => {
      const [, reply] = await call([["DYNAMO.BACKUP"], ["DYNAMO.BACKUP", name.value]]);
      outcome.textContent = reply instanceof Error ? reply.message : "";
    });
  const controls = form("controls", begin, html("label", {}, "Name ", name), html("button", { class: "primary" }, "Back up now"));
  const restoring = note("To restore one, see ", html("code", {}, "redynamo restore"), " in docs/backups.md.");
  let [listedAt, listedFor, nodeCount] = [0, "", 0];
  poll(async () => {
    const [status, overview] = await call([["DYNAMO.BACKUP"], ["DYNAMO.OVERVIEW"]]);
    const news = `${status.name} ${status.running} ${status["last-good-ms"]}`;
    const isDue = news !== listedFor || Date.now() > listedAt + LIST_EVERY_MS;
    const [listing] = await call([["DYNAMO.BACKUPS", ...(isDue ? ["REFRESH"] : [])]]);
    if (isDue) [listedAt, listedFor] = [Date.now(), news];
    nodeCount = overview.nodes?.length ?? 0;
    update(state, summary(status, overview));
    update(list, [backupTable(listing), ...archiveTable(listing.archives ?? [])]);
    if (!root.firstChild) root.append(html("section", {}, html("h1", {}, "Backups"), state, controls, outcome), card("Stored", list, restoring));
  }, () => Math.max(PAUSE_MS, 100 * nodeCount));
}

/** @param {Status} status @param {Overview | Error} overview */
function summary(status, overview) {
  const line = (/** @type {string} */ label, /** @type {string} */ tone, /** @type {string} */ words) => html("p", {}, badge(label, tone), ` ${words}`);
  const [last, name] = [status["last-good-ms"], text(status.name ?? "")];
  const lines = [last ? line("ok", "good", `This node's last good backup began at ${time(last)}.`) : line("none", "warn", "This node has made no backup yet.")];
  if (status.running) lines.push(line(status.stage, "planned", `${name}: ${count(status.rows)} rows after ${duration(status["took-ms"])}.`));
  if (status.error) lines.push(line("failed", "bad", `${name}: ${text(status.error)}`));
  if (!(overview instanceof Error)) {
    for (const [fact, label, words] of [["backup_failed", "failed", "The last backup failed at"], ["backup_overdue", "overdue", "A scheduled backup was missed at"], ["archive_behind", "behind", "The archive cannot be written at"]]) {
      const nodes = overview.nodes.filter((it) => it.report?.[fact]).map((it) => text(it.name));
      if (nodes.length) lines.push(line(label, "bad", `${words} ${nodes.join(", ")}.`));
    }
    lines.push(note(overview["backups-scheduled"] ? "Backups are made by backup-schedule." : "None is scheduled: set backup-schedule."));
  }
  if (!status.shared) lines.push(note("Each node keeps its file on its own disk: set backup-location to keep them elsewhere."));
  return lines;
}

/** @param {{running: boolean, error: string | null, backups: Backup[]}} listing */
function backupTable({ running, error, backups }) {
  if (error) return html("p", {}, badge("cannot list", "bad"), ` ${text(error)}`);
  const rows = backups.toSorted((a, b) => (b.began ?? "").localeCompare(a.began ?? "")).map((it) => [
    text(it.name),
    it.complete ? badge("complete", "good") : badge(it.complete === null ? "unknown" : "incomplete", "warn"),
    it.began ? time(Date.parse(it.began)) : "–",
    it.archive ? "in the archive" : size(it.bytes),
    `${it.verified} of ${it.nodes ?? "?"}`,
    text([...it.missing, ...it.unreachable].join(", ")) || "–",
  ]);
  if (rows.length) return table("Table of backups", ["Name", "State", "Began", "Size", "Files verified", "Lacks"], rows);
  return note(running ? "Looking…" : "There is no backup.");
}

/** @param {Archive[]} archives */
function archiveTable(archives) {
  const rows = archives.flatMap(({ name, own, spans }) =>
    spans.toReversed().map((it) => [text(own ? "this cluster's" : name), time(Date.parse(it.from)), time(Date.parse(it.to))]),
  );
  const missing = archives.flatMap((it) => it.missing).map((file) => html("p", {}, badge("missing", "bad"), ` ${text(file)}`));
  return rows.length ? [table("Table of the spans that can be restored", ["Archive", "From", "To"], rows), ...missing] : missing;
}
