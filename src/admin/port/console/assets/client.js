// Sends commands to the node that served this page. Strings hold one byte in each character, so any key and value survives.

const TOKEN = "redynamo-token";
const TIMEOUT_MS = 20_000;
const UNREACHABLE = "This node cannot be reached.";

/** The node wants a login. */
export class LoginNeeded extends Error {}

/** The node did not answer. */
export class Unreachable extends Error {}

export const isLoggedIn = () => sessionStorage.getItem(TOKEN) !== null;

/** @param {string} user @param {string} password */
export async function logIn(user, password) {
  const [token] = await post("login", [["AUTH", user, password]]);
  sessionStorage.setItem(TOKEN, token);
}

export async function logOut() {
  const done = post("logout", []);
  sessionStorage.removeItem(TOKEN);
  await done;
}

/**
 * Returns the replies to commands. An error reply is thrown for the first command, and returned for the others, which a page can
 * do without.
 * @param {string[][]} commands
 * @returns {Promise<any[]>}
 */
export async function call(commands, db = "0") {
  const select = db === "0" ? [] : [["SELECT", db]];
  const replies = await post("call", [...select, ...commands]);
  if (replies.length < select.length + commands.length) throw new Unreachable("This node closed the connection.");
  const failure = replies.slice(0, select.length + 1).find((reply) => reply instanceof Error);
  if (failure) throw failure;
  return replies.slice(select.length);
}

/** @param {string} name */
export async function fetchRunbook(name) {
  const { status, bytes } = await send(`runbooks/${encodeURIComponent(name)}`, {});
  if (status !== 200) throw new Error("There is no such runbook.");
  return new TextDecoder().decode(bytes);
}

/** @param {string} action @param {string[][]} commands */
async function post(action, commands) {
  const token = sessionStorage.getItem(TOKEN);
  const encoded = commands.map((words) => `*${words.length}\r\n${words.map((it) => `$${it.length}\r\n${it}\r\n`).join("")}`);
  const headers = { "Content-Type": "application/x-resp", "X-Redynamo-Token": token ?? "-" };
  const { status, refusal, bytes } = await send(action, { method: "POST", headers, body: toArray(encoded.join("")) });
  const body = fromArray(bytes);
  if (status === 200) return decodeReplies(body);
  if (refusal === "other") throw new Error(body);
  if (refusal) {
    sessionStorage.removeItem(TOKEN);
    // A first visit is no error.
    throw new LoginNeeded(refusal === "first-login" ? "" : body);
  }
  if (status === 404 || status === 405) throw new Error("The console is turned off.");
  if (status >= 502) throw new Unreachable(UNREACHABLE);
  throw new Error(`The request was refused with status ${status}, probably by a proxy. Try to reload the page.`);
}

/** @param {string} path @param {RequestInit} options */
async function send(path, options) {
  // Unlike the address of the page, this has no user and password, which fetch refuses.
  const url = new URL(`console/${path}`, location.origin + location.pathname);
  try {
    const response = await fetch(url, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    const refusal = response.headers.get("X-Redynamo-Refusal");
    return { status: response.status, refusal, bytes: new Uint8Array(await response.arrayBuffer()) };
  } catch {
    throw new Unreachable(UNREACHABLE);
  }
}

/** @param {string} input */
function decodeReplies(input) {
  let at = 0;
  /** @returns {any} */
  const next = () => {
    const end = input.indexOf("\r\n", at);
    if (end < 0) throw new Unreachable("This node closed the connection.");
    const [mark, line] = [input[at], input.slice(at + 1, end)];
    const length = Number(line);
    at = end + 2;
    switch (mark) {
      case "$":
        at += length + 2;
        if (at > input.length) throw new Unreachable("This node closed the connection.");
        return input.slice(end + 2, at - 2);
      case "*": return Array.from({ length }, next);
      case "%": return Object.fromEntries(Array.from({ length }, () => [next(), next()]));
      case ":": case ",": return Number(line);
      case "#": return line === "t";
      case "_": return null;
      case "-": return new Error(new TextDecoder().decode(toArray(line)));
      default: return line;
    }
  };
  const replies = [];
  while (at < input.length) replies.push(next());
  return replies;
}

/** @param {string} bytes */
export const toArray = (bytes) => Uint8Array.from(bytes, (it) => it.charCodeAt(0));

/** @param {Uint8Array} array */
export function fromArray(array) {
  let bytes = "";
  for (let at = 0; at < array.length; at += 8192) bytes += String.fromCharCode(...array.subarray(at, at + 8192));
  return bytes;
}
