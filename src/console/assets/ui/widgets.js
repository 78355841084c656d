// Small building blocks that all pages use.

import { h } from "../core/dom.js";
import { NONE, dateTime, span, withoutColours, words } from "../core/format.js";
import { batchHref, href, packageHref, param, queueHref, scheduleHref, setParams } from "../core/router.js";
import { now } from "../core/session.js";
import { icon } from "./icons.js";
import { toast } from "./toast.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Resource } from "../core/resource.js"
 * @typedef {"good" | "bad" | "warn" | "info" | "violet" | "neutral"} Tone
 */

/** @type {Record<string, Tone>} Package states and worker statuses. */
const TONES = {
  SCHEDULED: "violet",
  SUSPENDED: "violet",
  RETRYING: "warn",
  STRANDED: "warn",
  READY: "info",
  LEASED: "warn",
  COMPLETED: "good",
  DEAD: "bad",
  ATTACHED: "good",
  DRAINING: "warn",
  SILENT: "bad",
  STUCK: "bad",
};

/** @type {Record<number, string>} */
const ERROR_TITLES = { 400: "Not valid", 403: "Permission denied", 404: "Not found" };

/** @type {(text: string, tone?: Tone) => Child} */
export const badge = (text, tone = "neutral") => h("span.badge", { class: tone }, text);

/** @type {(state: string) => Child} */
export const stateBadge = (state) => badge(words(state), TONES[state]);

/** @type {(text: Child) => Child} */
export const muted = (text) => h("span.muted", null, text);

/** @type {(text: string) => Child} One line of text that ends with an ellipsis if it is too long. */
export const clipped = (text) => (text ? h("span.clip", { title: text }, text) : muted(NONE));

/** @type {(name: string) => Child} */
export const queueLink = (name) => h("a.clip", { href: queueHref(name), title: name }, name);

/** @type {(queue: string, id: string, text?: string) => Child} */
export const packageLink = (queue, id, text = id) =>
  h("a.clip.mono", { href: packageHref(queue, id), title: id }, text);

/** @type {(queue: string, id: string) => Child} */
export const placeLink = (queue, id) => inline([packageLink(queue, id), muted("in"), queueLink(queue)]);

/** @type {(name: string) => Child} */
export const scheduleLink = (name) => h("a.clip", { href: scheduleHref(name), title: name }, name);

/** @type {(name: string) => Child} */
export const batchLink = (name) => h("a.clip", { href: batchHref(name), title: name }, name);

/** @type {(label: string, onclick: () => unknown, props?: import("../core/dom.js").Props) => Child} */
export const button = (label, onclick, props) => h("button.button", { type: "button", onclick, ...props }, label);

/** @type {(label: string, target: string) => Child} */
export const linkButton = (label, target) => h("a.button", { href: target }, label);

/** @type {(text: string) => Child} Shows the parts between backticks as code. */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", null, part) : part));

/** @type {(text: string) => Child} */
export const codeBlock = (text) => h("pre", { tabindex: 0 }, text);

/**
 * The line that names an error, which expands to the whole message.
 * @param {{ message: string, summary: string }} failure
 */
export function errorMessage(failure) {
  const [message, summary] = [withoutColours(failure.message), withoutColours(failure.summary)];
  return summary === message.trim()
    ? summary && h("p.mono", null, summary)
    : h("details", null, h("summary.mono", null, summary), codeBlock(message));
}

/** @type {(fraction: number) => Child} A bar. The same figure is always next to it. */
export const meter = (fraction) => h("span.meter", null, h("span", { style: { width: `${100 * fraction}%` } }));

/** @type {(items: Child[]) => Child} */
export const inline = (items) => h("span.inline", null, items);

/** @type {(labels: Record<string, string>) => Child} */
export const labelList = (labels) =>
  Object.keys(labels).length > 0 &&
  inline(
    Object.keys(labels)
      .sort()
      .map((key) => h("span.chip", null, muted(`${key}=`), h("bdi", null, labels[key]))),
  );

/**
 * A time relative to now, such as `3m ago`.
 * @param {string | undefined} timestamp
 * @returns {Child}
 */
export function ago(timestamp) {
  if (!timestamp) return muted(NONE);
  const time = Date.parse(timestamp);
  const elapsed = Math.trunc((now() - time) / 1000);
  const text = elapsed === 0 ? "now" : elapsed > 0 ? `${span(elapsed)} ago` : `in ${span(-elapsed)}`;
  return h("time", { datetime: timestamp, title: dateTime(time) }, text);
}

/** @type {(timestamp: string | undefined) => Child} */
export const fullTime = (timestamp) =>
  timestamp && [dateTime(Date.parse(timestamp)), " ", muted(["(", ago(timestamp), ")"])];

/**
 * @param {string} title
 * @param {{ trail?: [string, string][], badges?: Child, summary?: Child, actions?: Child }} [parts] `trail` has the
 *   labels and URLs of the parent pages.
 */
export function pageHeader(title, { trail, badges, summary, actions } = {}) {
  const links = trail?.map(([label, target]) => [h("a.clip", { href: target }, label), muted("/")]);
  return h(
    "div.page-header",
    null,
    h(
      "div",
      null,
      links && h("nav.trail", { "aria-label": "Breadcrumb" }, links),
      h("div.inline", null, h("h1", null, title), badges),
      summary && h("p.muted", null, summary),
    ),
    h("div.inline", null, actions),
  );
}

/** @type {(title: string, content: Child, extra?: Child) => Child} */
export const card = (title, content, extra) =>
  h(
    "section.card",
    { "aria-label": title },
    h("div.card-header", null, h("h2", null, title), extra && h("div.inline", null, extra)),
    content,
  );

/** @type {(rows: [string, Child][]) => Child} A list of names and values. Rows without a value are left out. */
export const facts = (rows) =>
  h(
    "dl.facts",
    null,
    rows.map(([name, value]) => (value || value === 0) && [h("dt", null, name), h("dd", null, value)]),
  );

/** @type {(title: string, rows: [string, Child][]) => Child} */
export const factsCard = (title, rows) => card(title, h("div.card-body", null, facts(rows)));

/** @type {(tone: Tone, title: Child, ...details: Child[]) => Child} */
export const notice = (tone, title, ...details) =>
  h(
    "div.notice",
    { class: tone },
    icon(tone === "good" ? "check" : "warning"),
    h(
      "div",
      null,
      h("strong", null, title),
      details.map((detail) => detail && h("p", null, detail)),
    ),
  );

/** @type {(title: string, text?: Child, command?: string) => Child} */
export const empty = (title, text, command) =>
  h(
    "div.empty",
    null,
    h("strong", null, title),
    text && h("p.muted", null, text),
    command && h("div.command", null, h("code", null, command), h("button.button", { onclick: copyCommand }, "Copy")),
  );

/** @param {MouseEvent & { currentTarget: Element }} event */
async function copyCommand({ currentTarget }) {
  const code = currentTarget.previousElementSibling ?? currentTarget;
  try {
    await navigator.clipboard.writeText(code.textContent ?? "");
    toast("Copied.");
  } catch {
    // Browsers offer the clipboard only over HTTPS and on loopback.
    getSelection()?.selectAllChildren(code);
    toast("Press Ctrl+C or ⌘C to copy the selected command.");
  }
}

/**
 * A text field that filters the page through a query parameter, and returns to the first page of results.
 * @type {(name: string, label: string) => Child}
 */
export const filterField = (name, label) =>
  h("input.filter", {
    type: "search",
    "aria-label": label,
    placeholder: label,
    value: param(name),
    oninput: (/** @type {{ target: HTMLInputElement }} */ { target }) => setParams({ [name]: target.value, page: "" }),
  });

/** @type {(path: string) => Child} Shows that a list is limited to one queue, with a link to the whole list. */
export const queueScope = (path) =>
  param("queue") && ["In queue ", queueLink(param("queue")), " · ", h("a", { href: href(path) }, "Show all queues")];

/**
 * Shows a resource's data, or why there is none.
 * @template T
 * @param {Resource<T>} resource
 * @param {(data: T) => Child} view
 * @returns {Child}
 */
export function loaded({ data, error }, view) {
  if (data === undefined) {
    if (!error) return h("div.loading", null, "Loading…");
    return empty(ERROR_TITLES[error.status] ?? "Not available", withCode(error.message));
  }
  // The banner reports a node that does not answer.
  return [
    error && error.status !== 0 && notice("warn", "This may be out of date", withCode(error.message)),
    view(data),
  ];
}
