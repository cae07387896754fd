// Remembers where the other nodes serve the console, for when this one dies.

import { call } from "./client.js";
import { html } from "./dom.js";
import { text } from "./format.js";

/** @import { Overview } from "./overview.js" */

const MAX_LINKS = 5;

/** @type {{name: string, url: string}[] | undefined} */
let others;

/** @param {string} address */
const hostAndPort = (address) => /^(\[[\da-f:.]+\]|[\w.-]+):(\d+)$/i.exec(address)?.slice(1) ?? [];

/** @param {Overview} overview */
export function rememberConsoles({ node: me, nodes }) {
  const own = nodes.find((it) => it.name === me);
  const [ownScheme, ownPort] = (own?.report?.console ?? "").split(":");
  const distance = Number(ownPort) - Number(hostAndPort(own?.address ?? "")[1]);
  others = nodes.flatMap(({ name, address, report }) => {
    const [host, clientPort] = hostAndPort(address);
    if (name === me || !report || !host) return [];
    // A node of 0.4.0 does not say it, but is most likely set up like this one.
    const [scheme, port] = (report.console ?? `${ownScheme}:${Number(clientPort) + distance}`).split(":");
    return Number(port) ? [{ name, url: `${scheme === "https" ? "https" : "http"}://${host}:${Number(port)}/` }] : [];
  });
}

/** Asks once, for a visit that has not begun at the overview. */
export async function learnConsoles() {
  if (others) return;
  others = [];
  await call([["DYNAMO.OVERVIEW"]]).then(([overview]) => rememberConsoles(overview), () => {});
}

/** Returns links to the current page at other nodes. */
export function otherConsoles() {
  const links = (others ?? []).slice(0, MAX_LINKS).map((it) => html("a", { href: it.url + location.hash }, text(it.name)));
  return links.flatMap((link, at) => [at ? ", " : " Go on at ", link]);
}
