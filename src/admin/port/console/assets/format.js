// Turns bytes, numbers and times into text for people, and typed text back into bytes.

import { fromArray, toArray } from "./client.js";

const strict = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const NOT_PLAIN = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^\n -[\]-~]/g;

/** @param {string} bytes A name or a message of the cluster. */
export const text = (bytes) => new TextDecoder().decode(toArray(bytes));

/** @param {string} typed */
export const utf8 = (typed) => fromArray(new TextEncoder().encode(typed));

/**
 * Shows a key or a value so that different bytes never look the same: what is not visible text becomes \xNN, as in redis-cli.
 * @param {string} bytes
 */
export function escaped(bytes) {
  return bytes.replace(NOT_PLAIN, (found) => {
    if (found === "\\") return "\\\\";
    try {
      const character = strict.decode(toArray(found));
      if (!/[\p{C}\p{Z}]/u.test(character)) return character;
    } catch {
      // It is not UTF-8.
    }
    return [...toArray(found)].map((byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("");
  });
}

/** @param {string} typed The inverse of `escaped`. Any other backslash stands for itself. */
export const unescaped = (typed) =>
  utf8(typed).replace(/\\\\|\\x([0-9a-fA-F]{2})/g, (_, hex) => (hex ? String.fromCharCode(parseInt(hex, 16)) : "\\"));

/** @param {string} bytes @param {number} most */
export const shortened = (bytes, most) => (escaped(bytes.slice(0, most)) || '""') + (bytes.length > most ? "…" : "");

/** @param {number} value */
export const count = (value) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });

/** @param {number} value */
export function size(value) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${count(value / 1024 ** power)} ${["B", "KB", "MB", "GB", "TB"][power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  if (ms > 0 && ms < 1) return `${count(ms * 1000)} µs`;
  if (ms > 0 && ms < 1000) return `${count(ms)} ms`;
  if (ms < 120_000) return `${count(ms / 1000)} s`;
  if (ms < 7_200_000) return `${count(ms / 60_000)} min`;
  return ms < 172_800_000 ? `${count(ms / 3_600_000)} h` : `${count(ms / 86_400_000)} days`;
}

/** @param {number} value */
export const percent = (value) => `${count(value)} %`;

/** @param {number} value Short enough for an axis. */
export const compact = (value) => value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 2 });

/** @param {number | null | undefined} value @param {(value: number) => string} format */
export const orDash = (value, format) => (typeof value !== "number" || Number.isNaN(value) ? "–" : format(value));

/** @param {number} ms Returns the browser's local time, in the order of ISO 8601. */
export const time = (ms) => new Date(ms).toLocaleString("sv");
