// Actions on a batch: seal and delete. Permissions are those on the queue of its callback.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { can, showChange } from "../core/session.js";
import { openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { button } from "../ui/widgets.js";

/** @import { Batch } from "../core/types.js" */

/** @type {(batch: Batch) => boolean} */
export const isActive = ({ status }) => status === "OPEN" || status === "SEALED";

/**
 * @param {Batch} batch
 * @param {() => void} [onDeleted]
 */
export function batchButtons(batch, onDeleted) {
  const { name, status, callbackQueue } = batch;
  const canSeal = status === "OPEN" && can("submit", callbackQueue);
  return [
    canSeal && button("Seal", () => seal(name), { "aria-label": `Seal ${name}` }),
    can("manage", callbackQueue) &&
      button("Delete", () => remove(batch, onDeleted), { "aria-label": `Delete ${name}` }),
  ];
}

/** @param {string} name */
function seal(name) {
  const effect =
    " will accept only the children of its own packages, and creates its callback once all of them have finished." +
    " This cannot be undone.";
  openDialog("Seal batch", {
    body: h("p", null, h("code", null, name), effect),
    confirm: "Seal",
    async action() {
      await showChange(await call("BatchService/SealBatch", { name }));
      toast("Sealed the batch.");
    },
  });
}

/**
 * @param {Batch} batch
 * @param {() => void} [onDeleted]
 */
function remove(batch, onDeleted) {
  const { name } = batch;
  const callback = isActive(batch)
    ? "Unless it finishes first, its callback will never be created."
    : callbackFate(batch);
  openDialog("Delete batch", {
    body: h(
      "p",
      null,
      h("code", null, name),
      " is deleted. ",
      callback,
      " Its packages are not affected. This cannot be undone.",
    ),
    confirm: "Delete",
    isDestructive: true,
    async action() {
      const response = await call("BatchService/DeleteBatch", { name });
      await showChange(response);
      toast(["Deleted the batch. ", callbackFate(response.batch)]);
      onDeleted?.();
    },
  });
}

/** @param {Batch} batch */
const callbackFate = ({ callbackId }) =>
  callbackId
    ? ["Its callback ", h("code", null, callbackId), " was already created."]
    : "Its callback will never be created.";
