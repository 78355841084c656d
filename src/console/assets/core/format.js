// Formats numbers, sizes, durations and times for display.

export const NONE = "–";

const INTEGER = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });

/** @type {[string, number][]} Units of time, in seconds. */
export const TIME_UNITS = [
  ["d", 86_400],
  ["h", 3600],
  ["m", 60],
  ["s", 1],
  ["ms", 0.001],
];

/** @type {[string, number][]} */
export const SIZE_UNITS = [
  ["TiB", 2 ** 40],
  ["GiB", 2 ** 30],
  ["MiB", 2 ** 20],
  ["KiB", 2 ** 10],
  ["B", 1],
];

/** @type {(value: string | number) => string} */
export const count = (value) => INTEGER.format(Number(value));

/** @type {(value: number) => string} */
export const compact = (value) => COMPACT.format(value);

/** @type {(value: string | number, noun: string) => string} */
export const plural = (value, noun) => `${count(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;

/** @param {number} value Events per second. */
export function rate(value) {
  if (value >= 100 || value === 0) return count(value);
  return value < 0.05 ? "<0.1" : value.toFixed(1);
}

/** @param {string | number} value */
export function bytes(value) {
  const [unit, size] = SIZE_UNITS.find(([, size]) => Number(value) >= size) ?? ["B", 1];
  return `${Number((Number(value) / size).toFixed(1))} ${unit}`;
}

/** @type {(duration: string | undefined) => number} Converts a ProtoJSON duration, such as `1.5s`. */
export const seconds = (duration) => parseFloat(duration ?? "0");

/**
 * Formats a length of time with at most two units, such as `3m 20s`.
 * @param {number} total Seconds.
 */
export function span(total) {
  if (total < 1) return `${Math.round(Math.max(0, total) * 1000)}ms`;
  if (total < 10) return `${Number(total.toFixed(1))}s`;
  const first = TIME_UNITS.findIndex(([, size]) => total >= size);
  let rest = Math.floor(total);
  const parts = TIME_UNITS.slice(first, first + 2).map(([unit, size]) => {
    const amount = Math.floor(rest / size);
    rest -= amount * size;
    return amount > 0 ? `${amount}${unit}` : "";
  });
  return parts.join(" ").trim();
}

/** @type {(time: number) => string} The local time of day, such as `14:05:09`. */
export const clock = (time) => new Date(time).toTimeString().slice(0, 8);

/**
 * The local date and time, such as `2030-01-31 14:05:09`.
 * @param {number} time
 */
export function dateTime(time) {
  const local = new Date(time - new Date(time).getTimezoneOffset() * 60_000);
  return `${local.toISOString().slice(0, 10)} ${clock(time)}`;
}

/** @type {(name: string) => string} Turns `WORKER_LOST` into `Worker lost`. */
export const words = (name) => name.charAt(0) + name.slice(1).toLowerCase().replaceAll("_", " ");

/** @type {(text: string) => string} */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @type {(text: string) => string} */
export const firstLine = (text) => text.trimStart().split(/\r?\n/, 1)[0] ?? "";
