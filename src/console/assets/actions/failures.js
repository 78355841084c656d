// Bulk actions on dead packages. Each counts the packages first, and then acts on exactly those.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { plural } from "../core/format.js";
import { showChange } from "../core/session.js";
import { openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { codeBlock } from "../ui/widgets.js";

const TIMEOUT_SECONDS = 120;

const ACTIONS = /** @type {const} */ ({
  Retry: {
    method: "FailureService/RetryFailures",
    effect: "They become ready with their attempt counts reset. Dead letters return to their original queues.",
    done: "Requeued",
  },
  Purge: {
    method: "FailureService/PurgeFailures",
    effect: "They are deleted with their payloads. This cannot be undone.",
    done: "Purged",
  },
});

/**
 * @param {keyof typeof ACTIONS} verb
 * @param {{ queue: string, pattern?: string }} selector Without a pattern, all dead packages of the queue.
 */
export function confirmBulk(verb, selector) {
  const { method, effect, done } = ACTIONS[verb];
  const options = { timeout: TIMEOUT_SECONDS };
  const content = call(method, { selector, validateOnly: true }, options).then(({ count, revision }) => {
    if (count === "0") return { body: h("p", null, "No dead packages match any more.") };
    const scope = [" in ", h("code", null, selector.queue), selector.pattern === undefined ? "." : " with this error:"];
    return {
      body: [
        h("p", null, h("strong", null, plural(count, "dead package")), scope),
        selector.pattern !== undefined && codeBlock(selector.pattern),
        h("p", null, effect),
      ],
      confirm: `${verb} ${plural(count, "package")}`,
      isDestructive: verb === "Purge",
      async action() {
        const response = await call(method, { selector: { ...selector, maxRevision: revision } }, options);
        await showChange(response);
        const skipped = Number(count) - Number(response.count);
        toast([
          `${done} ${plural(response.count, "package")}.`,
          skipped > 0 && ` Skipped ${plural(skipped, "package")}.`,
        ]);
      },
    };
  });
  openDialog(`${verb} dead packages`, content);
}
