// The form fields of a new package, for a submit and for a schedule.

import { encodeText } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { QUOTING_HINT, labelsText, parseLabels, payloadEditor } from "../core/editors.js";
import { durationText } from "../core/settings.js";
import { parseDuration, parseInteger } from "../core/values.js";
import { field } from "./dialog.js";
import { withCode } from "./widgets.js";

/**
 * @import { Child, Props } from "../core/dom.js"
 * @import { NewPackage } from "../core/types.js"
 * @typedef {(text: string, label: string) => unknown} Parser
 * @typedef {{ name: string, label: string, text?: string, parse?: Parser, tag?: string, props?: Props,
 *   options?: Child }} Field
 */

const BLANK = { payload: encodeText("{}"), contentType: "application/json" };

/** @type {(parse: Parser) => Parser} An empty field unsets its value. */
const optional = (parse) => (text, label) => (text.trim() ? parse(text, label) : undefined);

/** @type {(item: Partial<NewPackage>) => Field[]} */
const fieldsOf = (item) => [
  { name: "payload", ...payloadEditor(item.payload ?? ""), tag: "textarea", props: { rows: 5 } },
  { name: "kind", label: "Kind", text: item.kind },
  { name: "contentType", label: "Content type", text: item.contentType },
  { name: "groupKey", label: "Group", text: item.groupKey },
  { name: "uniqueKey", label: "Unique key", text: item.uniqueKey },
  {
    name: "uniquePerKind",
    label: "Unique within",
    text: item.uniquePerKind ? "kind" : "queue",
    parse: (text) => text === "kind",
    tag: "select",
    options: [h("option", { value: "queue" }, "The queue"), h("option", { value: "kind" }, "This kind")],
  },
  countField("priority", "Priority", item.priority),
  countField("maxAttempts", "Max attempts", item.maxAttempts),
  durationField("ttl", "Time to live", item.ttl, "No limit"),
  ...(item.debounce
    ? [
        durationField("debounce.delay", "Debounce", item.debounce.delay, "None"),
        durationField("debounce.maxWait", "Debounce max wait", item.debounce.maxWait, "10 times the debounce"),
      ]
    : []),
  { name: "replyTo", label: "Reply to", text: item.replyTo },
  { name: "forwardTo", label: "Forward to", text: item.forwardTo },
  {
    name: "labels",
    label: "Labels",
    text: labelsText(item.labels ?? {}),
    parse: parseLabels,
    tag: "textarea",
    props: { rows: 2, placeholder: "key=value, one per line" },
  },
];

/** @type {(name: string, label: string, value: string | undefined, placeholder: string) => Field} */
const durationField = (name, label, value, placeholder) => ({
  name,
  label,
  text: value && durationText(value),
  parse: optional(parseDuration),
  props: { placeholder },
});

/** @type {(name: string, label: string, value: number | undefined) => Field} */
const countField = (name, label, value) => ({
  name,
  label,
  text: value?.toString(),
  parse: optional(parseInteger),
  props: { placeholder: "The queue's default" },
});

/**
 * @param {Partial<NewPackage>} [before] The package that is being edited or copied.
 * @param {Child} [idField]
 */
export function packageForm(before = BLANK, idField) {
  const fields = fieldsOf(before);
  const [payload, ...others] = fields.map(({ name, label, text, tag = "input", props, options }) =>
    field(label, tag, { name, value: text, ...props }, options),
  );

  /**
   * Reads the form as a `NewPackage`, without its queue and id. An untouched field keeps its exact value, although an
   * input removes line breaks.
   * @param {(name: string) => string} entered
   */
  function read(entered) {
    const edited = fields.filter(
      ({ name, text = "", tag }) => entered(name) !== (tag ? text : text.replace(/[\r\n]/g, "")),
    );
    const values = edited.map(({ name, label, parse = String }) => [name, parse(entered(name), label)]);
    const old = { "debounce.delay": before.debounce?.delay, "debounce.maxWait": before.debounce?.maxWait };
    const {
      "debounce.delay": delay,
      "debounce.maxWait": maxWait,
      ...item
    } = { ...before, ...old, ...Object.fromEntries(values) };
    if (delay && !item.uniqueKey) throw new Error("Debounce: requires a unique key. Enter one, or clear Debounce.");
    return { ...item, debounce: delay && { delay, maxWait } };
  }
  return { view: [h("div.fields", null, payload, idField, others), h("p.muted", null, withCode(QUOTING_HINT))], read };
}
