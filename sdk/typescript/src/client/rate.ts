/** Parses rates such as `100/s` or `3/1m30s`, as the CLI does. */

/** In the order in which a period lists them, with their milliseconds. */
const UNITS = Object.entries({
  "w|wks?|weeks?": 604_800_000,
  "d|days?": 86_400_000,
  "h|hrs?|hours?": 3_600_000,
  "m|mins?|minutes?": 60_000,
  "s|secs?|seconds?": 1_000,
  "ms|msecs?|millis?|milliseconds?": 1,
});
const PERIOD = new RegExp(`^${UNITS.map(([unit]) => `(?:(\\d+(?:\\.\\d+)?) *(?:${unit}),? *)?`).join("")}$`, "i");
const MINUTES_OR_MONTHS = /^[\d. ]*M$/;

export function parseRate(rate: string, field: string): { count: number; period: number } {
  const [, digits = "", text = ""] = /^\s*(\d[\d_]*)\s*\/(.*)$/.exec(rate) ?? [];
  const count = Number(digits.replaceAll("_", ""));
  const period = parsePeriod(text.trim());
  if (count > 0 && period > 0 && period <= Number.MAX_SAFE_INTEGER) return { count, period };
  throw new TypeError(`${field} must be a rate such as "100/s" or "500/1h", not ${JSON.stringify(rate)}`);
}

/** Returns 0 for an invalid period. */
function parsePeriod(text: string): number {
  const match = MINUTES_OR_MONTHS.test(text) ? null : PERIOD.exec(/^[a-z]/i.test(text) ? `1${text}` : text);
  return Math.round(UNITS.reduce((sum, [, ms], index) => sum + Number(match?.[index + 1] ?? 0) * ms, 0));
}
