// Actions on a package: retry, correct, run now, cancel, roll back, purge and submit again.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { payloadEditor } from "../core/editors.js";
import { queueHref } from "../core/router.js";
import { can, showChange } from "../core/session.js";
import { field, openDialog } from "../ui/dialog.js";
import { UNFINISHED } from "../ui/package-list.js";
import { isCall } from "../ui/steps.js";
import { toast } from "../ui/toast.js";
import { button, withCode } from "../ui/widgets.js";
import { submitPackage } from "./queue.js";
import { CASCADE, byForce, confirmAction, isPermitted, preview, undosNotice } from "./selection.js";
import { cancelGracefully, sendButtons, showCancellation } from "./steps.js";

/**
 * @import { Job, Package, Resubmission, Step } from "../core/types.js"
 * @import { Content } from "../ui/dialog.js"
 * @import { Selection } from "./selection.js"
 */

/**
 * @param {Job} job
 * @param {Step[]} steps
 * @param {boolean} canReturn False for a dead letter whose origin queue has been deleted.
 */
export function packageButtons(job, steps, canReturn) {
  const item = job.package;
  const { queue, id, state, labels } = item;
  const isDead = state === "DEAD" && !item.movedTo;
  const isDeadLetter = state === "READY" && "wharf.attempts" in labels;
  const isUnfinished = UNFINISHED.includes(state);
  const calls = steps.filter(isCall);
  const waits = calls.filter((step) => step.status === "PENDING" && (step.type !== "RUN" || step.dueTime));
  const isDelayed = state === "SCHEDULED" && waits.length === 0 && item.inputs.every((input) => input.completed);
  const cleansUp = steps.some((step) => step.undo || step.type === "CALL" || step.type === "ROLLBACK");
  const selection = { filters: [{ queue, ids: [id], maxRevision: item.revision }], shown: 1 };
  const leave = () => location.replace(queueHref(queue));
  return [
    (isUnfinished || isDead) && can("signal", queue) && sendButtons(item, steps),
    can("manage", queue) && [
      (isDead || (job.stranded && job.retriable)) && button("Retry", () => retryPackage(item), { class: "primary" }),
      isDeadLetter &&
        canReturn &&
        isPermitted("RETRY", queue, labels["wharf.origin-queue"]) &&
        button("Retry", () => confirmAction("RETRY", selection, leave), { class: "primary" }),
      job.retriable &&
        canReturn &&
        can("read-payload", queue) &&
        button("Edit and retry", () => openDialog("Edit and retry", correction(job))),
      (isDead || isDeadLetter) &&
        cleansUp &&
        canReturn &&
        isPermitted("CANCEL_GRACEFULLY", queue, isDeadLetter ? labels["wharf.origin-queue"] : undefined) &&
        button("Roll back", () => confirmAction("CANCEL_GRACEFULLY", selection, isDeadLetter ? leave : undefined)),
      isDelayed && button("Run now", () => confirmAction("RUN_NOW", selection)),
      isDead || isDeadLetter || job.stranded
        ? button("Purge", () => confirmAction("PURGE", selection, leave))
        : isUnfinished && [
            !cleansUp &&
              (calls.length > 0 || state === "LEASED") &&
              button("Cancel gracefully", () => cancelGracefully(item)),
            button("Cancel package", () => openDialog("Cancel package", cancellation(item, selection, cleansUp))),
          ],
    ],
  ];
}

/**
 * Opens the submit form with a copy of a job.
 * @param {Resubmission} resubmission
 * @param {string | undefined} payload Undefined if it is not available.
 * @param {boolean} isLoading
 */
export function submitAgainButton({ package: copy, differences }, payload, isLoading) {
  const noPayload = payload === undefined && "The job's payload is not available. Enter it below.";
  const open = () =>
    submitPackage(copy.queue, { ...copy, payload: payload ?? "" }, [noPayload, ...differences.map(withCode)]);
  return can("submit", copy.queue) && button("Submit again", open, { disabled: isLoading });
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

/** @type {(job: Job) => Promise<Content>} */
async function correction({ package: shown }) {
  const { queue, id } = shown;
  const { package: item } = await call("PackageService/GetPackage", { queue, id, withPayload: true });
  const origin = "wharf.attempts" in item.labels && item.labels["wharf.origin-queue"];
  const { label, text, parse } = payloadEditor(item.payload);
  return {
    body: [
      h(
        "p",
        null,
        "The job runs again",
        origin && [" in ", h("code", null, origin)],
        " with this payload, and the old one is discarded. Its checkpoint and completed steps remain.",
      ),
      field(label, "textarea", { name: "payload", rows: 12, value: text }),
    ],
    confirm: "Retry",
    isWide: true,
    async action(entered) {
      const payload = parse(entered("payload"));
      await showChange(await call("JobService/RetryJob", { queue, id, payload, ifRevision: item.revision }));
      toast("Requeued the job with the new payload.");
    },
  };
}

/** @type {(item: Package, selection: Selection, cleansUp: boolean) => Promise<Content>} */
async function cancellation({ queue, id }, selection, cleansUp) {
  const effect = cleansUp ? " cleans up and then ends as cancelled" : " will not run again";
  return {
    body: [
      h("p", null, h("code", null, id), effect, ", and its payload is discarded. This cannot be undone."),
      h("p", null, CASCADE),
      cleansUp && undosNotice("CANCEL", await preview("CANCEL", selection.filters, false), false),
      field("Reason (optional)", "input", { name: "reason" }),
    ],
    confirm: "Cancel package",
    alternative: cleansUp && byForce("CANCEL", selection),
    isDestructive: true,
    async action(entered) {
      await showCancellation(await call("PackageService/CancelPackage", { queue, id, reason: entered("reason") }));
    },
  };
}
