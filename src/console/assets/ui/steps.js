// A package's durable steps, signals, unread messages, cancellation and rollback, as entries of its timeline.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { errorLine, plural, words } from "../core/format.js";
import { poll } from "../core/resource.js";
import { can, now } from "../core/session.js";
import { excerpt } from "./payload.js";
import { ago, badge, errorMessage, inline, placeLink } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Step } from "../core/types.js"
 * @import { Entry } from "./timeline.js"
 * @import { Tone } from "./widgets.js"
 */

/** @type {Record<string, string>} What happens at the due time of each type that does not time out. */
const WHEN_DUE = { RUN: "Runs again ", SLEEP: "Ends ", CANCELLATION: "Cancelled by force " };

/** @type {(step: Step) => boolean} Whether it records a call of the handler, and was not sent to the package. */
export const isCall = ({ type }) => !["SIGNAL", "MESSAGE", "CANCELLATION", "ROLLBACK"].includes(type);

/** @type {(step: Step) => boolean} A step whose timer has run out stays pending until the package is suspended on it. */
export const hasTimeLeft = ({ dueTime }) => Date.parse(dueTime ?? "") > now();

/**
 * Polls for the steps. Their values can be large, so they are loaded only when a step has changed.
 * @param {string} queue
 * @param {string} id
 */
export function pollSteps(queue, id) {
  let known = { outline: "[]", steps: /** @type {Step[]} */ ([]) };
  return poll(async (signal) => {
    /** @type {(withValues: boolean) => Promise<Step[]>} */
    const list = async (withValues) =>
      (await call("StepService/ListSteps", { queue, id, withValues, staleOk: true }, { signal })).steps;
    const steps = await list(false);
    const outline = JSON.stringify(steps);
    if (outline !== known.outline) known = { outline, steps: can("read-payload", queue) ? await list(true) : steps };
    return known.steps;
  });
}

/**
 * @param {Step} step
 * @param {number} index Distinguishes messages of the same name.
 * @param {boolean} isActive False once the package has finished.
 * @param {Child} action
 * @returns {Entry}
 */
export function stepEntry(step, index, isActive, action) {
  const { name, type, child, dueTime, value, signal } = step;
  const [tone, status] = statusOf(step, isActive);
  const isWaiting = isActive && (step.status === "PENDING" || type === "CANCELLATION");
  const due = hasTimeLeft(step) ? (WHEN_DUE[type] ?? "Times out ") : "Was due ";
  const noun = step.undo ? "Undo" : type === "RUN" ? "Step" : words(type);
  return {
    key: `${type} ${type === "MESSAGE" ? index : name}`,
    tone,
    title: inline([h("strong", null, noun, name && [" ", h("code", null, name)]), badge(status, tone), action]),
    time: step.createTime,
    details: [
      signal && h("p.muted", null, `For the ${type === "WAIT" ? "signal" : "message"} `, h("code", null, signal)),
      child && h("p", null, placeLink(child.queue, child.id)),
      step.childCode && h("p.muted", null, "Failed with ", h("code", null, step.childCode)),
      step.attempts > 0 && h("p.muted", null, plural(step.attempts, "failed attempt")),
      isWaiting && dueTime && h("p.muted", null, due, ago(dueTime)),
      isCall(step) &&
        step.finishTime &&
        step.finishTime !== step.createTime &&
        h("p.muted", null, "Ended ", ago(step.finishTime)),
      errorMessage({ message: step.error, summary: errorLine(step.error) }),
      value && h("p", null, excerpt("Value", name, value, step.contentType)),
    ],
  };
}

/** @type {(step: Step, isActive: boolean) => [Tone, string]} */
function statusOf({ type, status, errorCode, order, undo }, isActive) {
  if (type === "SIGNAL") return ["info", "Received"];
  if (type === "MESSAGE") return ["info", "Unread"];
  if (type === "CANCELLATION") return ["warn", isActive && status !== "PENDING" ? "Cleaning up" : "Requested"];
  if (type === "ROLLBACK" && status === "PENDING") return isActive ? ["warn", "In progress"] : ["bad", "Not finished"];
  if (undo && status === "PENDING" && !errorCode) return ["neutral", "Not run"];
  if (status === "FAILED" && errorCode === "CANCEL_REQUESTED") return ["neutral", "Interrupted"];
  if (status === "COMPLETED") return ["good", "Done"];
  if (status === "FAILED") return ["bad", type !== "RUN" && errorCode.endsWith("_TIMEOUT") ? "Timed out" : "Failed"];
  if (type === "RUN") return isActive && !order ? ["warn", "Will run again"] : ["bad", "Failed"];
  return isActive ? ["violet", "Waiting"] : ["neutral", "Not finished"];
}
