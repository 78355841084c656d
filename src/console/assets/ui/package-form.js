// The form fields of a new package, for a test package and for a schedule.

import { encodeText } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { field } from "./dialog.js";

/** @param {string} [id] The initial id. Without it, the form has no field for an id. */
export function packageFields(id) {
  return h(
    "div.fields",
    { class: id && "thirds" },
    field("Payload", "textarea", { name: "payload", rows: id ? 7 : 4, value: "{}" }),
    id && field("Id", "input", { name: "id", value: id }),
    field("Kind", "input", { name: "kind" }),
    field("Content type", "input", { name: "contentType", value: "application/json" }),
    field("Group", "input", { name: "groupKey" }),
    field("Unique key", "input", { name: "uniqueKey" }),
    field("Labels", "textarea", { name: "labels", rows: 2, placeholder: "key=value, one per line" }),
  );
}

/**
 * Reads the form as a `NewPackage` without its queue.
 * @param {(name: string) => string} entered
 */
export function enteredPackage(entered) {
  return {
    ...Object.fromEntries(["id", "kind", "contentType", "groupKey", "uniqueKey"].map((name) => [name, entered(name)])),
    payload: encodeText(entered("payload")),
    labels: parseLabels(entered("labels")),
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
