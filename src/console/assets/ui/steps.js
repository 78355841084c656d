// A package's durable steps and signals, as entries of its timeline.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { poll } from "../core/resource.js";
import { can } from "../core/session.js";
import { excerpt } from "./payload.js";
import { ago, badge, errorMessage, inline, placeLink } from "./widgets.js";

/**
 * @import { Step } from "../core/types.js"
 * @import { Entry } from "./timeline.js"
 * @import { Tone } from "./widgets.js"
 */

/** @type {Record<string, string>} */
const NOUNS = { RUN: "Step", SLEEP: "Sleep", WAIT: "Wait", CALL: "Call", SIGNAL: "Signal" };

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

/** @type {(step: Step, isActive: boolean) => Entry} `isActive` is false once the package has finished. */
export function stepEntry(step, isActive) {
  const { name, type, child, dueTime, value } = step;
  const [tone, status] = statusOf(step, isActive);
  const isWaiting = isActive && step.status === "PENDING";
  return {
    key: `${type} ${name}`,
    tone,
    title: inline([h("strong", null, NOUNS[type] ?? "Step", " ", h("code", null, name)), badge(status, tone)]),
    time: step.createTime,
    details: [
      type === "WAIT" && h("p.muted", null, "For the signal ", h("code", null, step.signal)),
      child && h("p", null, placeLink(child.queue, child.id)),
      isWaiting && dueTime && h("p.muted", null, type === "SLEEP" ? "Ends " : "Times out ", ago(dueTime)),
      step.finishTime && step.finishTime !== step.createTime && h("p.muted", null, "Ended ", ago(step.finishTime)),
      errorMessage(step.error),
      value && h("p", null, excerpt("Value", name, value, step.contentType)),
    ],
  };
}

/** @type {(step: Step, isActive: boolean) => [Tone, string]} */
function statusOf({ type, status, errorCode }, isActive) {
  if (type === "SIGNAL") return ["info", "Received"];
  if (status === "COMPLETED") return ["good", "Done"];
  if (status === "FAILED") return ["bad", errorCode === "SIGNAL_TIMEOUT" ? "Timed out" : "Failed"];
  if (type === "RUN") return isActive ? ["warn", "Will run again"] : ["bad", "Failed"];
  return isActive ? ["violet", "Waiting"] : ["neutral", "Not finished"];
}
