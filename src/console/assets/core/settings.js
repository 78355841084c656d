// The settings of a queue, and their conversion to and from the text of a form field.

import { SIZE_UNITS, TIME_UNITS, seconds } from "./format.js";

/** @import { Settings } from "./types.js" */

/**
 * @typedef {object} Setting
 * @property {string} path Field of `QueueSettings`.
 * @property {string} label
 * @property {"duration" | "size" | "number" | "text" | "names" | "schema" | "history"} type
 * @property {string} [unset] What an empty value means. A setting without this is required.
 */

/** @type {Record<string, Setting[]>} */
export const SETTING_GROUPS = {
  Delivery: [
    { path: "lease", label: "Lease", type: "duration" },
    { path: "maxRun", label: "Max run time", type: "duration", unset: "No limit" },
    { path: "maxInFlight", label: "Max in flight", type: "number", unset: "No limit" },
    { path: "defaultPriority", label: "Default priority", type: "number" },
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
  ],
  Retention: [
    { path: "keepFinished", label: "Keep finished for", type: "duration" },
    { path: "keepFinishedCount", label: "Keep finished count", type: "number" },
    { path: "keepFinishedBytes", label: "Keep finished size", type: "size" },
    { path: "dedupWindow", label: "Deduplication window", type: "duration" },
    { path: "history", label: "History", type: "history" },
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
export function settingText(settings, { path, type }) {
  const value = path.split(".").reduce((parent, name) => Object(parent)[name], /** @type {unknown} */ (settings));
  if (value === undefined || (path === "maxInFlight" && value === 0)) return "";
  if (type === "duration") return withUnit(seconds(String(value)), TIME_UNITS, "s");
  if (type === "size") return withUnit(Number(value), SIZE_UNITS, "B");
  if (type !== "names") return String(value);
  return /** @type {{ names: string[] }} */ (value).names.map((name) => name || '""').join(", ");
}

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
    if (text === "" && setting.unset) continue;
    const [name = "", nested] = setting.path.split(".");
    const value = parse(text, setting);
    settings[name] = nested ? { ...Object(settings[name]), [nested]: value } : value;
  }
  return { settings, updateMask: paths.join(",") };
}

/**
 * @param {string} text
 * @param {Setting} setting
 */
function parse(text, { label, type }) {
  /** @type {(units: [string, number][], example: string) => number} */
  const amount = (units, example) => {
    const [, digits, unit] = /^(\d+(?:\.\d+)?)\s*([a-z]*)$/i.exec(text) ?? [];
    const size = units.find(([name]) => name.toLowerCase() === unit?.toLowerCase())?.[1];
    if (size === undefined) throw new Error(`${label}: enter ${example}.`);
    return Number(digits) * size;
  };
  switch (type) {
    case "duration":
      return `${amount(TIME_UNITS, "a duration such as 500ms, 30s, 5m, 2h or 7d").toFixed(3)}s`;
    case "size":
      return Math.round(amount([...SIZE_UNITS, ["", 1]], "a size such as 512KiB or 4MiB"));
    case "number":
      return amount([["", 1]], "a number");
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
