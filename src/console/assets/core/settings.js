// The settings of a queue, and their conversion to and from the text of a form field.

import { SIZE_UNITS, TIME_UNITS, seconds } from "./format.js";
import { kindLimitsText, parseKindLimits } from "./limits.js";
import { parseDuration, parseNumber, parseRate, parseSize } from "./values.js";

/** @import { RateLimit, Settings } from "./types.js" */

/**
 * @typedef {object} Setting
 * @property {string} path Field of `QueueSettings`.
 * @property {string} label
 * @property {"duration" | "size" | "number" | "text" | "names" | "schema" | "history" | "flag" | "rate" | "kinds"} type
 * @property {string} [unset] What an empty value means. A setting without this is required.
 * @property {boolean} [isZeroUnset] If true, the API writes the empty value as 0.
 * @property {string} [note] Shown in the form, and beside a flag that is on.
 */

/** @type {[string, number][]} Largest first, with the decimal units, so that `2MB` is shown as it was typed. */
const EXACT_SIZE_UNITS = [...SIZE_UNITS, ...Object.entries({ TB: 1e12, GB: 1e9, MB: 1e6, KB: 1e3 })].sort(
  (a, b) => b[1] - a[1],
);

/** @type {Record<string, Setting[]>} */
export const SETTING_GROUPS = {
  Delivery: [
    { path: "lease", label: "Lease", type: "duration" },
    { path: "maxRun", label: "Max run time", type: "duration", unset: "No limit" },
    { path: "maxInFlight", label: "Max in flight", type: "number", unset: "No limit", isZeroUnset: true },
    { path: "defaultPriority", label: "Default priority", type: "number" },
    { path: "kindConcurrency", label: "Kind concurrency", type: "kinds", unset: "No limits" },
  ],
  "Groups and rate limits": [
    { path: "groupConcurrency", label: "Group concurrency", type: "number", unset: "No limit", isZeroUnset: true },
    { path: "deadBlocksGroup", label: "Dead blocks group", type: "flag" },
    { path: "rateLimit", label: "Rate limit", type: "rate", unset: "No limit" },
    { path: "groupRateLimit", label: "Rate limit per group", type: "rate", unset: "No limit" },
  ],
  Retries: [
    { path: "maxAttempts", label: "Max attempts", type: "number" },
    { path: "backoff.initial", label: "Initial backoff", type: "duration" },
    { path: "backoff.max", label: "Max backoff", type: "duration" },
    { path: "backoff.multiplier", label: "Backoff multiplier", type: "number" },
    { path: "deadLetterQueue", label: "Dead-letter queue", type: "text", unset: "None" },
  ],
  Limits: [
    { path: "maxPackages", label: "Max packages", type: "number", unset: "No limit" },
    { path: "maxBytes", label: "Max total size", type: "size", unset: "No limit" },
    { path: "maxPayload", label: "Max payload", type: "size" },
    { path: "maxResult", label: "Max result", type: "size" },
    { path: "parkBacklog", label: "Park backlog", type: "flag" },
  ],
  Retention: [
    { path: "keepFinished", label: "Keep finished for", type: "duration" },
    { path: "keepFinishedCount", label: "Keep finished count", type: "number" },
    { path: "keepFinishedBytes", label: "Keep finished size", type: "size" },
    { path: "keepDead", label: "Keep dead for", type: "duration", unset: "No limit" },
    { path: "dedupWindow", label: "Deduplication window", type: "duration" },
    { path: "history", label: "History", type: "history" },
    {
      path: "historyDetails",
      label: "History details",
      type: "flag",
      note: "History details record every job with its payload and logs. They remain until the history expires, even after a purge.",
    },
    { path: "expireAfterIdle", label: "Delete when idle for", type: "duration", unset: "Never" },
  ],
  Validation: [
    { path: "allowedKinds", label: "Allowed kinds", type: "names", unset: "Any" },
    { path: "allowedContentTypes", label: "Allowed content types", type: "names", unset: "Any" },
    { path: "requiredLabels", label: "Required labels", type: "names", unset: "None" },
    { path: "payloadSchema", label: "Payload schema", type: "schema", unset: "None" },
  ],
};

/**
 * The exact value of a setting as text. Empty if it is unset.
 * @param {Settings} settings
 * @param {Setting} setting
 */
export function settingText(settings, { path, type, isZeroUnset }) {
  const value = path.split(".").reduce((parent, name) => Object(parent)[name], /** @type {unknown} */ (settings));
  if (type === "flag") return value ? "YES" : "NO";
  if (value === undefined || (isZeroUnset && value === 0)) return "";
  if (type === "duration") return durationText(String(value));
  if (type === "rate") return rateText(/** @type {RateLimit} */ (value));
  if (type === "kinds") return kindLimitsText(/** @type {{ limits: Record<string, number> }} */ (value).limits);
  if (type === "size") return withUnit(Number(value), EXACT_SIZE_UNITS, "B");
  if (type !== "names") return String(value);
  return /** @type {{ names: string[] }} */ (value).names.map((name) => name || '""').join(", ");
}

/** @type {(duration: string) => string} The exact value of a ProtoJSON duration. */
export const durationText = (duration) => withUnit(seconds(duration), TIME_UNITS, "s");

/** @type {(limit: RateLimit) => string} */
export const rateText = ({ count, period, burst }) =>
  `${count}/${durationText(period).replace(/^1(?=[a-z])/, "")}${burst ? ` burst ${burst}` : ""}`;

/**
 * Builds an update of the settings that the user changed, and of no others.
 * @param {Settings} before
 * @param {(path: string) => string} entered Returns the text of a form field.
 */
export function changedSettings(before, entered) {
  /** @type {Record<string, unknown>} */
  const settings = {};
  const paths = [];
  for (const setting of Object.values(SETTING_GROUPS).flat()) {
    const text = entered(setting.path).trim();
    if (text === settingText(before, setting).replaceAll("\r\n", "\n").trim()) continue;
    paths.push(setting.path);
    if (text === "" && setting.unset && !setting.isZeroUnset) continue;
    const [name = "", nested] = setting.path.split(".");
    const value = parse(text || (setting.isZeroUnset ? "0" : ""), setting);
    settings[name] = nested ? { ...Object(settings[name]), [nested]: value } : value;
  }
  return { settings, updateMask: paths.join(",") };
}

/**
 * @param {string} text
 * @param {Setting} setting
 */
function parse(text, { label, type }) {
  switch (type) {
    case "duration":
      return parseDuration(text, label);
    case "size":
      return parseSize(text, label);
    case "number":
      return parseNumber(text, label);
    case "flag":
      return text === "YES";
    case "rate":
      return parseRate(text, label);
    case "kinds":
      return { limits: parseKindLimits(text, label) };
    case "names":
      return { names: text.split(",").flatMap((name) => (name.trim() === '""' ? "" : name.trim() || [])) };
    default:
      return text;
  }
}

/**
 * Uses the largest unit that divides the value.
 * @param {number} value
 * @param {[string, number][]} units
 * @param {string} baseUnit
 */
function withUnit(value, units, baseUnit) {
  const [unit, size] = units.find(([, size]) => size >= 1 && value >= size && value % size === 0) ?? [baseUnit, 1];
  return `${value / size}${unit}`;
}
