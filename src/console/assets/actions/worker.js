// The action on a worker: drain.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { can, showChange } from "../core/session.js";
import { openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { button } from "../ui/widgets.js";

/** @param {import("../core/types.js").Worker} worker */
export function drainButton({ worker, session, status, queues, otherQueues }) {
  const managesAll = can("manage") && !otherQueues && queues.every((queue) => can("manage", queue));
  if (status === "DRAINING" || !managesAll) return undefined;
  const name = worker || session;
  const effect = " gets no more packages. Its session closes once it has finished the ones that it holds.";
  const confirm = () =>
    openDialog("Drain worker", {
      body: h("p", null, h("code", null, name), effect),
      confirm: "Drain",
      isDestructive: true,
      async action() {
        const response = await call("QueueService/DrainWorker", { session });
        await showChange(response);
        const isGone = response.worker.status === "DETACHED";
        toast(
          isGone
            ? `${name} is gone. Its packages return to their queues when its session closes.`
            : `Draining ${name}.`,
        );
      },
    });
  return button("Drain", confirm, { "aria-label": `Drain ${name}` });
}
