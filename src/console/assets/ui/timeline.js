// The life of a package, from its submission through each attempt to its current state.

import { h } from "../core/dom.js";
import { dateTime, firstLine, span, words } from "../core/format.js";
import { workerHref } from "../core/router.js";
import { ago, codeBlock, muted } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Attempt, Package } from "../core/types.js"
 * @import { Tone } from "./widgets.js"
 */

/** @type {Record<string, [Tone, string]>} */
const ENDINGS = {
  COMPLETED: ["good", "Completed"],
  DEAD: ["bad", "Dead"],
  CANCELLED: ["neutral", "Cancelled"],
  EXPIRED: ["neutral", "Expired"],
  READY: ["info", "Waiting for a worker"],
};

/**
 * @param {Package} item
 * @param {Attempt[]} attempts
 */
export function timeline(item, attempts) {
  const endsWithAttempt = item.state === "COMPLETED" && attempts.at(-1)?.state === item.state;
  return h(
    "ol.timeline",
    null,
    item.createTime && step("submitted", "info", "Submitted", item.createTime),
    attempts.map(attemptStep),
    !endsWithAttempt && currentStep(item),
  );
}

/** @param {Attempt} attempt */
function attemptStep({ fence, worker, beginTime, endTime, state, cause, charged, failure }) {
  const hasCause = cause !== "CAUSE_UNSPECIFIED";
  const tone = state === "COMPLETED" ? "good" : hasCause && charged ? "bad" : "neutral";
  const took = beginTime && endTime && ` after ${span((Date.parse(endTime) - Date.parse(beginTime)) / 1000)}`;
  const message = failure?.message ?? "";
  const summary = firstLine(message);
  return step(
    fence,
    tone,
    words(hasCause ? cause : state),
    endTime,
    h("p.muted", null, "On ", h("bdi", null, worker || "a worker"), took, !charged && "; not counted as an attempt"),
    summary === message.trim()
      ? summary && h("p.mono", null, summary)
      : h("details", null, h("summary.mono", null, summary), codeBlock(message)),
  );
}

/** @param {Package} item */
function currentStep(item) {
  if (item.state === "SCHEDULED") {
    if (item.inputs.some((input) => !input.completed)) return step("now", "violet", "Waiting for inputs", undefined);
    return step("now", "violet", item.attempts > 0 ? "Next attempt" : "Scheduled", item.notBefore);
  }
  if (item.state === "LEASED") {
    const worker = h("a", { href: workerHref(item.session) }, item.worker || item.session);
    const lease = item.leaseExpireTime && ["; the lease expires ", ago(item.leaseExpireTime)];
    return step("now", "warn", lease ? "Running" : "Prefetched", undefined, h("p.muted", null, "On ", worker, lease));
  }
  const [tone, title] = ENDINGS[item.state] ?? ["neutral", item.state];
  return step("now", tone, title, item.finishTime);
}

/** @type {(key: string, tone: Tone, title: string, time: string | undefined, ...details: Child[]) => Child} */
const step = (key, tone, title, time, ...details) =>
  h(
    "li",
    { key },
    h("span.dot", { class: tone }),
    h("div.step", null, h("strong", null, title), time && muted([dateTime(Date.parse(time)), " · ", ago(time)])),
    details,
  );
