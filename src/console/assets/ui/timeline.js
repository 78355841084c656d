// The life of a package, from its submission through each attempt, step and signal to its current state.

import { h } from "../core/dom.js";
import { dateTime, seconds, span, words } from "../core/format.js";
import { workerHref } from "../core/router.js";
import { runLog } from "./job-history.js";
import { stepEntry } from "./steps.js";
import { ago, errorMessage, muted, notice } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Package, Run, Step } from "../core/types.js"
 * @import { Tone } from "./widgets.js"
 * @typedef {{ key: string, tone: Tone, title: Child, time: string | undefined, details: Child }} Entry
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
 * @param {Run[]} runs
 * @param {Step[]} steps
 * @param {(step: Step) => Child} actionOf
 */
export function timeline(item, runs, steps, actionOf) {
  const endsWithAttempt = item.state === "COMPLETED" && runs.at(-1)?.attempt.state === item.state;
  const arrival = "wharf.attempts" in item.labels ? "Arrived as a dead letter" : "Submitted";
  // The steps of a dead letter or a redriven package can be older than the package.
  const past = [
    ...(item.createTime ? [entry("submitted", "info", arrival, item.createTime)] : []),
    ...steps.map((step, index) => stepEntry(step, index, !item.finishTime, actionOf(step))),
    ...runs.map(runEntry),
  ].sort((a, b) => Date.parse(a.time ?? "") - Date.parse(b.time ?? ""));
  return [
    missingAttempts(runs),
    h("ol.timeline", null, past.map(entryView), !endsWithAttempt && entryView(currentEntry(item))),
  ];
}

/**
 * Names the attempts that the numbers of the runs skip. An older release has recorded no numbers.
 * @param {Run[]} runs
 */
function missingAttempts(runs) {
  const ranges = [];
  let expected = 1;
  for (const { number, charged } of runs.map((run) => run.attempt)) {
    if (expected < number) ranges.push(expected === number - 1 ? `${expected}` : `${expected} to ${number - 1}`);
    expected = number ? number + Number(charged) : Infinity;
  }
  const list = ranges.join(", ");
  const subject = /^\d+$/.test(list) ? `Attempt ${list} is` : `Attempts ${list} are`;
  return list && notice("neutral", `${subject} not in the history`);
}

/** @param {Run} run */
function runEntry(run) {
  const { fence, worker, beginTime, endTime, state, cause, charged, failure, runDuration, number } = run.attempt;
  const hasCause = cause !== "CAUSE_UNSPECIFIED";
  const tone = state === "COMPLETED" ? "good" : hasCause && charged ? "bad" : "neutral";
  // A lease's age includes the time that the package was prefetched.
  const leased = beginTime && endTime && ` after ${span((Date.parse(endTime) - Date.parse(beginTime)) / 1000)}`;
  const took = runDuration ? `; ran for ${span(seconds(runDuration))}` : leased;
  return entry(
    `${fence} ${endTime}`,
    tone,
    words(hasCause ? cause : state),
    endTime,
    h(
      "p.muted",
      null,
      number ? `Attempt ${number} on ` : "On ",
      h("bdi", null, worker || "a worker"),
      took,
      !charged && "; not counted as an attempt",
    ),
    failure && errorMessage(failure),
    runLog(run),
  );
}

/** @param {Package} item */
function currentEntry(item) {
  if (item.state === "SCHEDULED") {
    if (item.suspended)
      return entry(
        "now",
        "violet",
        "Suspended",
        undefined,
        item.notBefore && h("p.muted", null, "The next timer ends ", ago(item.notBefore)),
      );
    if (item.inputs.some((input) => !input.completed)) return entry("now", "violet", "Waiting for inputs", undefined);
    return entry("now", "violet", item.attempts > 0 ? "Next attempt" : "Scheduled", item.notBefore);
  }
  if (item.state === "LEASED") {
    const worker = h("a", { href: workerHref(item.session) }, item.worker || item.session);
    const lease = item.leaseExpireTime && ["; the lease expires ", ago(item.leaseExpireTime)];
    return entry("now", "warn", lease ? "Running" : "Prefetched", undefined, h("p.muted", null, "On ", worker, lease));
  }
  const [tone, title] = ENDINGS[item.state] ?? ["neutral", item.state];
  return entry("now", tone, title, item.finishTime);
}

/** @type {(key: string, tone: Tone, title: string, time: string | undefined, ...details: Child[]) => Entry} */
const entry = (key, tone, title, time, ...details) => ({ key, tone, title: h("strong", null, title), time, details });

/** @type {(entry: Entry) => Child} */
const entryView = ({ key, tone, title, time, details }) =>
  h(
    "li",
    { key },
    h("span.dot", { class: tone }),
    h("div.step", null, title, time && muted([dateTime(Date.parse(time)), " · ", ago(time)])),
    details,
  );
