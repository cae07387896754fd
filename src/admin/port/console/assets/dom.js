// Builds and updates elements. Strings only ever become text nodes.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {Record<string, string | number | boolean>} Attributes */

/**
 * What a page is given. `run` does some work and shows its error; `poll` repeats it while the page is open.
 * @typedef {object} Page
 * @property {HTMLElement} root
 * @property {URLSearchParams} query
 * @property {(work: () => Promise<void>) => Promise<boolean>} run
 * @property {(work: () => Promise<void>, pauseMs: () => number) => void} poll
 */

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag @param {Attributes} attributes @param {...(Child | Child[])} children
 */
export const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** @param {string} tag @param {Attributes} attributes @param {...(Child | Child[])} children */
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/**
 * @template {Element} T
 * @param {T} element @param {Attributes} attributes @param {(Child | Child[])[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) if (value !== false) element.setAttribute(name, String(value));
  for (const child of children.flat()) if (child) element.append(child);
  return element;
}

/**
 * Replaces the children of `parent`, but keeps the elements that stay, and with them focus, selection and scrolling. It does not
 * carry over listeners.
 * @param {Element} parent @param {Node[]} children
 */
export function update(parent, children) {
  const before = [...parent.childNodes];
  before.slice(children.length).forEach((old) => old.remove());
  children.forEach((fresh, at) => {
    const old = before[at];
    if (!old) parent.append(fresh);
    else if (old instanceof Element && fresh instanceof Element && old.tagName === fresh.tagName) {
      for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      update(old, [...fresh.childNodes]);
    } else if (!old.isEqualNode(fresh)) old.replaceWith(fresh);
  });
}

/** @param {string} title @param {...(Child | Child[])} children */
export const card = (title, ...children) => html("section", { "aria-label": title }, html("h2", {}, title), ...children);

/** @param {...(Child | Child[])} children */
export const note = (...children) => html("p", { class: "muted" }, ...children);

/** @param {string} label @param {string} tone */
export const badge = (label, tone) => html("span", { class: `badge ${tone}` }, label);

/** @param {string} label @param {Node} content */
export const scrolling = (label, content) => html("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": label }, content);

/** @param {string} label @param {string[]} titles @param {(Child | Child[])[][]} rows */
export function table(label, titles, rows) {
  const head = html("thead", {}, html("tr", {}, titles.map((title) => html("th", { scope: "col" }, title))));
  const body = html("tbody", {}, rows.map((row) => html("tr", {}, row.map((cell) => html("td", {}, cell)))));
  return scrolling(label, html("table", {}, head, body));
}

/** @param {string} label @param {() => unknown} onClick */
export function button(label, onClick, kind = "") {
  const element = html("button", { type: "button", class: kind }, label);
  element.addEventListener("click", onClick);
  return element;
}

/** @param {string} kind @param {() => unknown} onSubmit @param {...Child} children */
export function form(kind, onSubmit, ...children) {
  const element = html("form", { class: kind }, children);
  element.addEventListener("submit", (event) => {
    event.preventDefault();
    onSubmit();
  });
  return element;
}
