// Actions on a package: retry, run now, cancel and purge.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { queueHref } from "../core/router.js";
import { can, showChange } from "../core/session.js";
import { field, openDialog } from "../ui/dialog.js";
import { UNFINISHED } from "../ui/package-list.js";
import { isCall } from "../ui/steps.js";
import { toast } from "../ui/toast.js";
import { button } from "../ui/widgets.js";
import { CASCADE, confirmAction, isPermitted } from "./selection.js";
import { cancelGracefully, sendButtons } from "./steps.js";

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
  const calls = steps.filter(isCall);
  const waits = calls.filter((step) => step.status === "PENDING" && (step.type !== "RUN" || step.dueTime));
  const isDelayed = state === "SCHEDULED" && waits.length === 0 && item.inputs.every((input) => input.completed);
  const selection = { filters: [{ queue, ids: [id], maxRevision: item.revision }], shown: 1 };
  const leave = () => location.replace(queueHref(queue));
  return [
    (isUnfinished || isDead) && can("signal", queue) && sendButtons(item, steps),
    can("manage", queue) && [
      isDead && button("Retry", () => retryPackage(item), { class: "primary" }),
      isDeadLetter &&
        isPermitted("RETRY", queue, labels["wharf.origin-queue"]) &&
        button("Retry", () => confirmAction("RETRY", selection, leave), { class: "primary" }),
      isDelayed && button("Run now", () => confirmAction("RUN_NOW", selection)),
      isDead || isDeadLetter
        ? button("Purge", () => confirmAction("PURGE", selection, leave))
        : isUnfinished && [
            (calls.length > 0 || state === "LEASED") && button("Cancel gracefully", () => cancelGracefully(item)),
            button("Cancel package", () => cancelPackage(item)),
          ],
    ],
  ];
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
