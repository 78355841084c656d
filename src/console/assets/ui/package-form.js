// The form fields of a new package, for a test package and for a schedule.

import { decodeBytes, decodeText, encodeText } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { field } from "./dialog.js";

/** @import { NewPackage } from "../core/types.js" */

/**
 * The text of each field, as the browser returns it if the user changes nothing.
 * @param {NewPackage} item
 * @returns {Record<string, string>}
 */
function fieldTexts({ payload, labels, kind, contentType, groupKey, uniqueKey }) {
  /** @type {(text: string) => string} */
  const normalized = (text) => text.replace(/\r\n?/g, "\n");
  const pairs = Object.entries(labels).map((pair) => pair.join("="));
  const text = decodeText(decodeBytes(payload), false) ?? "";
  return {
    payload: normalized(text),
    labels: normalized(pairs.sort().join("\n")),
    kind,
    contentType,
    groupKey,
    uniqueKey,
  };
}

/** @param {{ id?: string, before?: NewPackage }} initial Without an id, the form has no id and no priority. */
export function packageFields({ id, before }) {
  /** @type {Record<string, string>} */
  const texts = before ? fieldTexts(before) : { payload: "{}", contentType: "application/json" };
  /** @type {(name: string) => import("../core/dom.js").Props} */
  const props = (name) => ({ name, value: texts[name] });
  const placeholder = !texts.payload && before?.payload && "Binary data, which is kept unless you enter a payload";
  return h(
    "div.fields",
    { class: id && "thirds" },
    field("Payload", "textarea", { ...props("payload"), rows: id ? 7 : 4, placeholder }),
    id && field("Id", "input", { name: "id", value: id }),
    field("Kind", "input", props("kind")),
    field("Content type", "input", props("contentType")),
    field("Group", "input", props("groupKey")),
    field("Unique key", "input", props("uniqueKey")),
    id && field("Priority", "input", { name: "priority", value: before?.priority, placeholder: "The queue's default" }),
    field("Labels", "textarea", { ...props("labels"), rows: 2, placeholder: "key=value, one per line" }),
  );
}

/**
 * Reads the form as a `NewPackage`. The caller sets its queue.
 * @param {(name: string) => string} entered
 * @param {NewPackage} [before] The package that is being edited. What the user did not change keeps its exact value.
 */
export function enteredPackage(entered, before) {
  const texts = before && fieldTexts(before);
  return {
    ...before,
    ...Object.fromEntries(["id", "kind", "contentType", "groupKey", "uniqueKey"].map((name) => [name, entered(name)])),
    ...(entered("payload") !== texts?.payload && { payload: encodeText(entered("payload")) }),
    ...(entered("labels") !== texts?.labels && { labels: parseLabels(entered("labels")) }),
  };
}

/** @param {string} text */
function parseLabels(text) {
  const lines = text.split(/\r?\n/).filter((line) => line.trim());
  return Object.fromEntries(
    lines.map((line) => {
      const [key = "", ...value] = line.split("=");
      if (value.length === 0) throw new Error(`Labels: write \`${line}\` as key=value.`);
      return [key.trim(), value.join("=").trim()];
    }),
  );
}
