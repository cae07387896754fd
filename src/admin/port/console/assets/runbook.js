// Shows a runbook. It knows only as much Markdown as the runbooks use.

import { fetchRunbook } from "./client.js";
import { html, table } from "./dom.js";

/** @param {import("./dom.js").Page} page */
export function showRunbook({ root, query, run }) {
  run(async () => {
    const markdown = await fetchRunbook(query.get("name") ?? "");
    root.append(html("section", { class: "prose" }, markdown.trim().split(/\n{2,}/).map(block)));
  });
}

/** @param {string} source */
function block(source) {
  if (source.startsWith("#")) return html(source.startsWith("##") ? "h2" : "h1", {}, source.replace(/^#+ /, ""));
  if (source.startsWith("|")) {
    const [titles, , ...rows] = source.split("\n").map((line) => line.split("|").slice(1, -1));
    return table("Table", titles, rows.map((row) => row.map(inline)));
  }
  const [before, ...items] = source.split(/^(?:-|\d+\.) /m);
  if (before) return html("p", {}, inline(source));
  return html(source.startsWith("-") ? "ul" : "ol", {}, items.map((item) => html("li", {}, inline(item))));
}

/** @param {string} source */
function inline(source) {
  return source.replace(/\s+/g, " ").split(/(`[^`]+`|\*\*[^*]+\*\*|\*[^*]+\*|\[[^\]]+\]\([^)]+\))/).map((part, at) => {
    if (at % 2 === 0) return part;
    if (part.startsWith("`")) return html("code", {}, part.slice(1, -1));
    if (part.startsWith("*")) return html(part.startsWith("**") ? "strong" : "em", {}, part.replaceAll("*", ""));
    const [label, target] = part.slice(1, -1).replaceAll("`", "").split("](");
    const runbook = /^Redynamo\w+/.exec(target);
    return runbook ? html("a", { href: `#runbook?name=${runbook[0]}` }, label) : `${label} (${target.replace("../", "docs/")})`;
  });
}
