// Actions on a package: retry and cancel.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { showChange } from "../core/session.js";
import { field, openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";

/** @import { Package } from "../core/types.js" */

/** @param {Package} item */
export function retryPackage({ queue, id, revision }) {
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
export function cancelPackage({ queue, id }) {
  openDialog("Cancel package", {
    body: [
      h("p", null, h("code", null, id), " will not run again, and its payload is discarded. This cannot be undone."),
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
