// Actions on a package: retry, run now, signal, cancel and purge.

import { call } from "../core/api.js";
import { encodeText } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { queueHref } from "../core/router.js";
import { can, showChange } from "../core/session.js";
import { field, openDialog } from "../ui/dialog.js";
import { UNFINISHED } from "../ui/package-list.js";
import { toast } from "../ui/toast.js";
import { button } from "../ui/widgets.js";
import { CASCADE, confirmAction, isPermitted } from "./selection.js";

/** @import { Package, Step } from "../core/types.js" */

/**
 * @param {Package} item
 * @param {Step[]} steps
 */
export function packageButtons(item, steps) {
  const { queue, id, state, labels } = item;
  const isDead = state === "DEAD" && !item.movedTo;
  const isDeadLetter = state === "READY" && "wharf.attempts" in labels;
  const isUnfinished = UNFINISHED.includes(state);
  const waits = steps.filter((step) => step.status === "PENDING" && step.type !== "RUN");
  const isDelayed = state === "SCHEDULED" && waits.length === 0 && item.inputs.every((input) => input.completed);
  const awaited = waits.flatMap((step) => step.signal || []);
  const selection = { filters: [{ queue, ids: [id], maxRevision: item.revision }], shown: 1 };
  const leave = () => location.replace(queueHref(queue));
  return [
    (isUnfinished || isDead) &&
      can("signal", queue) &&
      button("Send signal", () => sendSignal(item, awaited), { class: awaited.length > 0 && "primary" }),
    can("manage", queue) && [
      isDead && button("Retry", () => retryPackage(item), { class: "primary" }),
      isDeadLetter &&
        isPermitted("RETRY", queue, labels["wharf.origin-queue"]) &&
        button("Retry", () => confirmAction("RETRY", selection, leave), { class: "primary" }),
      isDelayed && button("Run now", () => confirmAction("RUN_NOW", selection)),
      isDead || isDeadLetter
        ? button("Purge", () => confirmAction("PURGE", selection, leave))
        : isUnfinished && button("Cancel package", () => cancelPackage(item)),
    ],
  ];
}

/**
 * @param {Package} item
 * @param {string[]} awaited Names of the signals that it waits for.
 */
function sendSignal({ queue, id }, awaited) {
  const formats = [h("option", { value: "text/plain" }, "Text"), h("option", { value: "application/json" }, "JSON")];
  openDialog("Send signal", {
    body: [
      h("p", null, "The signal is stored on ", h("code", null, id), ". Its value cannot be changed afterwards."),
      field("Name", "input", { name: "name", required: true, value: awaited[0], list: "awaited" }),
      h(
        "datalist",
        { id: "awaited" },
        awaited.map((value) => h("option", { value })),
      ),
      field("Value", "textarea", { name: "value", rows: 3 }),
      field("Format", "select", { name: "contentType" }, formats),
    ],
    confirm: "Send",
    async action(entered) {
      const [typed, value, contentType] = [entered("name"), entered("value"), entered("contentType")];
      try {
        if (contentType === "application/json") JSON.parse(value);
      } catch (cause) {
        throw new Error("Value: enter valid JSON, or choose the format Text.", { cause });
      }
      const name = awaited.includes(typed) ? typed : typed.trim();
      const response = await call("StepService/SignalPackage", {
        queue,
        id,
        name,
        value: encodeText(value),
        contentType,
      });
      await showChange(response);
      toast(response.duplicate ? "The package already had this signal." : "Sent the signal.");
    },
  });
}

/** @param {Package} item */
function retryPackage({ queue, id, revision }) {
  openDialog("Retry package", {
    body: h("p", null, h("code", null, id), " becomes ready again, and its attempt count is reset."),
    confirm: "Retry",
    async action() {
      await showChange(await call("PackageService/RetryPackage", { queue, id, ifRevision: revision }));
      toast("Requeued the package.");
    },
  });
}

/** @param {Package} item */
function cancelPackage({ queue, id }) {
  openDialog("Cancel package", {
    body: [
      h("p", null, h("code", null, id), " will not run again, and its payload is discarded. This cannot be undone."),
      h("p", null, CASCADE),
      field("Reason (optional)", "input", { name: "reason" }),
    ],
    confirm: "Cancel package",
    isDestructive: true,
    async action(entered) {
      await showChange(await call("PackageService/CancelPackage", { queue, id, reason: entered("reason") }));
      toast("Cancelled the package.");
    },
  });
}
