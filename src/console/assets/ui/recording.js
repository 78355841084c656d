// Explains what a queue's history lacks, and how to record more.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { dateTime, plural } from "../core/format.js";
import { SLOW, poll } from "../core/resource.js";
import { queueHref } from "../core/router.js";
import { notice } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Gap, Queue, Settings } from "../core/types.js"
 */

/**
 * Polls for a queue's settings. History can outlive its queue, so the page does not depend on them.
 * @param {() => string} name
 */
export const pollQueue = (name) =>
  poll(async (signal) => (await call("QueueService/GetQueue", { name: name(), staleOk: true }, { signal })).queue, {
    every: SLOW,
    key: name,
    optional: true,
  });

/** @type {(settings: Settings) => string} What a queue records. */
export function recordedText({ history, historyDetails }) {
  if (historyDetails) return "Every job, with its payload and logs";
  if (history === "NONE") return "Nothing";
  return history === "ALL" ? "Every job, without its payload or logs" : "Failures, without payloads or logs";
}

/** @type {(queue: Queue | undefined) => Child} Nothing if the queue already has the setting. */
export const detailsAdvice = (queue) =>
  queue &&
  !queue.settings.historyDetails && [
    "To record the payloads and logs of later jobs, switch on History details in the ",
    h("a", { href: queueHref(queue.name) }, "queue's settings"),
    ", or run ",
    h("code", null, `wharf queue update ${queue.name} --history-details`),
    ".",
  ];

/** @type {(gaps: Gap[], consequence: string) => Child} */
export function gapNotice(gaps, consequence) {
  if (gaps.length === 0) return undefined;
  const latest = dateTime(Math.max(...gaps.map((gap) => Date.parse(gap.time))));
  return notice(
    "warn",
    `This node's history has ${plural(gaps.length, "gap")}`,
    `${consequence} Another node may have them. The latest gap was detected at ${latest}.`,
  );
}
