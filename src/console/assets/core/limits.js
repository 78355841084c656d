// Reads and writes concurrency limits. Those of kinds are a list such as `export=2, "a, b"=5`.

const MAX_CONCURRENCY = 2 ** 32 - 1;
/** A kind can be any text. One that does not match this is written as a JSON string. */
const PLAIN_KIND = /^[^\s\p{Cc}",=]+$/u;
const ENTRY = /^("(?:[^"\\]|\\["\\/bfnrt]|\\u[\da-fA-F]{4})*"|[^",=]+?)\s*=([^,=]*)(?:,\s*|$)/;

export const KIND_LIMITS_HINT = "a list such as `export=2, import=5`";

/** @type {(text: string, label: string, min: number) => number} */
export function parseConcurrency(text, label, min) {
  const value = Number(text.replaceAll("_", ""));
  if (!/^\d[\d_]*$/.test(text) || value < min) throw new Error(`${label}: enter a whole number of at least ${min}.`);
  if (value > MAX_CONCURRENCY) throw new Error(`${label}: the number is out of range.`);
  return value;
}

/** @type {(limits: Record<string, number>) => string} */
export const kindLimitsText = (limits) =>
  Object.keys(limits)
    .sort()
    .map((kind) => `${PLAIN_KIND.test(kind) ? kind : JSON.stringify(kind)}=${limits[kind]}`)
    .join(", ");

/** @type {(text: string, label: string) => Record<string, number>} */
export function parseKindLimits(text, label) {
  const limits = new Map();
  let rest = text.trim();
  while (rest) {
    const [entry, name = "", limit = ""] = ENTRY.exec(rest) ?? [];
    if (!entry) throw new Error(`${label}: enter ${KIND_LIMITS_HINT}.`);
    const kind = name.startsWith('"') ? JSON.parse(name) : name;
    if (limits.has(kind)) throw new Error(`${label}: \`${name}\` can have only one limit.`);
    limits.set(kind, parseConcurrency(limit.trim(), `${label} of \`${name}\``, 1));
    rest = rest.slice(entry.length);
  }
  return Object.fromEntries(limits);
}
