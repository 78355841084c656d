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

/** @type {(stats: import("./types.js").Stats) => number} Includes the jobs that wait in dead-letter queues. */
export const deadJobs = (stats) => Number(stats.dead) + Number(stats.deadLetters);

/** @type {(stats: import("./types.js").Stats) => number} The packages that count against `max_packages`. */
export const heldPackages = ({ scheduled, ready, leased, dead, stranded }) =>
  [scheduled, ready, leased, dead, stranded].reduce((sum, each) => sum + Number(each), 0);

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
 * The offset of the browser's time zone at a time, such as `UTC` or `UTC+5:30`.
 * @param {number} time
 */
export function zone(time) {
  const offset = -new Date(time).getTimezoneOffset();
  const [hours, minutes] = [Math.floor(Math.abs(offset) / 60), Math.abs(offset) % 60];
  return offset
    ? `UTC${offset > 0 ? "+" : "-"}${hours}${minutes ? `:${String(minutes).padStart(2, "0")}` : ""}`
    : "UTC";
}

/** @type {(time: number) => string} Such as `14:05:09 UTC+1`. */
export const zonedClock = (time) => `${clock(time)} ${zone(time)}`;

/** @type {(time: number) => string} The local date and time, such as `2030-01-31T14:05:09`. */
export function localTime(time) {
  const date = new Date(time);
  const [month, day] = [date.getMonth() + 1, date.getDate()].map((part) => String(part).padStart(2, "0"));
  return `${String(date.getFullYear()).padStart(4, "0")}-${month}-${day}T${clock(time)}`;
}

/** @type {(time: number) => string} Such as `2030-01-31 14:05:09 UTC+1`. */
export const dateTime = (time) => `${localTime(time).replace("T", " ")} ${zone(time)}`;

/** @type {(text: string) => string} Converts the UTC times in a message of the server, except in quoted names. */
export const withLocalTimes = (text) =>
  text.replace(/`[^`]*`|(?<= )\d{4}-\d\d-\d\dT[\d:.]+Z/g, (found) =>
    found.startsWith("`") || Number.isNaN(Date.parse(found)) ? found : dateTime(Date.parse(found)),
  );

/** @type {(fraction: number) => string} Shows 100% only for finished work. */
export const percent = (fraction) => `${Math.min(Math.round(100 * fraction), fraction < 1 ? 99 : 100)}%`;

/** @type {(name: string) => string} Turns `WORKER_LOST` into `Worker lost`. */
export const words = (name) => name.charAt(0) + name.slice(1).toLowerCase().replaceAll("_", " ");

/** @type {(text: string) => string} */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @type {(text: string) => string} Removes the codes with which a program colours its output for a terminal. */
// eslint-disable-next-line no-control-regex -- The codes start with ESC.
export const withoutColours = (text) => text.replace(/\u001b\[[\d;:]*m/g, "");

/** @type {(text: string) => string} */
export const firstLine = (text) => text.trimStart().split(/\r?\n/, 1)[0] ?? "";

/**
 * The exception that ends a Python traceback, or else the first line. This is for messages that come without the
 * server's summary.
 * @param {string} message
 */
export function errorLine(message) {
  const text = withoutColours(message);
  const lines = text.split(/\r?\n/);
  const lastFrame = lines.findLastIndex((line) => line.startsWith('  File "'));
  const exception = lastFrame >= 0 && lines.slice(lastFrame).find((line) => /^[\w.<>]+(:|$)/.test(line));
  return exception || firstLine(text);
}
