// Retry, run now, cancel and purge, for the packages that a page has shown or counted.

import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { describeFilter } from "../core/filter.js";
import { count, plural } from "../core/format.js";
import { can, showChange } from "../core/session.js";
import { field, openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { facts, notice, packageLink, withCode } from "../ui/widgets.js";

/**
 * @import { Filter, Skipped } from "../core/types.js"
 * @typedef {keyof typeof ACTIONS} Action
 * @typedef {object} Selection
 * @property {(Filter & { maxRevision: string })[]} filters Filters that do not overlap, each with the revision at which
 *   the page read it.
 * @property {number} shown The number of packages that the page showed for them.
 * @typedef {{ changed: number, skipped: number, examples: Skipped[], revision: string,
 *   hasLostResponse?: boolean }} Outcome
 */

export const SCAN_TIMEOUT_SECONDS = 120;
const SKIPPED_SHOWN = 10;

export const CASCADE =
  "Packages that depend on an unfinished package, and the children that it waits for, are cancelled with it.";

export const ACTIONS = {
  RETRY: {
    verb: "Retry",
    effect: "Each becomes ready with its attempt count reset. A dead letter returns to its origin queue.",
    done: "Requeued",
  },
  RUN_NOW: {
    verb: "Run",
    effect: "This ends a backoff, delay or snooze. It does not skip a dependency or a durable step.",
    done: "Ended the wait of",
  },
  CANCEL: {
    verb: "Cancel",
    effect: "A cancelled package does not run again, and its payload is discarded. This cannot be undone.",
    done: "Cancelled",
  },
  PURGE: {
    verb: "Purge",
    effect: "Each is deleted with its payload, and its stranded dependents never return. This cannot be undone.",
    done: "Purged",
  },
};

/** @type {(action: Action, object?: string) => string} Such as `Retry all` or `Run 3 packages now`. */
export const actionLabel = (action, object) =>
  [ACTIONS[action].verb, object, action === "RUN_NOW" && "now"].filter(Boolean).join(" ");

/** @type {(action: Action, queue: string, originQueue?: string) => boolean} A retry also writes to the origin queue. */
export const isPermitted = (action, queue, originQueue) =>
  can("manage", queue) &&
  (action !== "RETRY" || !originQueue || can("manage", originQueue) || can("submit", originQueue));

/**
 * Counts the packages to which an action applies, and asks for confirmation.
 * @param {Action} action
 * @param {Selection} selection
 * @param {() => void} [onDone] Called if all of the counted packages were changed.
 */
export function confirmAction(action, { filters, shown }, onDone) {
  const counts = filters.map((filter) => change({ filter, action, validateOnly: true }));
  const content = Promise.all(counts).then((responses) => {
    const total = responses.reduce((sum, response) => sum + Number(response.count), 0);
    const why =
      "They have changed since the page loaded, this action does not apply, or your token does not permit it.";
    if (total === 0) return { body: notice("neutral", "None of these packages would be affected", why) };
    const affected = filters.filter((_, index) => responses[index]?.count !== "0");
    const isDestructive = action === "CANCEL" || action === "PURGE";
    /** @type {Outcome} */
    const outcome = { changed: 0, skipped: 0, examples: [], revision: "0" };
    return {
      body: [
        h("p", null, "This applies to ", h("strong", null, plural(total, "package")), ":"),
        affected.map((filter) => h("div.scope", null, facts(describeFilter(filter)))),
        total < shown && notice("neutral", `This leaves out ${count(shown - total)} of ${count(shown)} packages`, why),
        total > shown && notice("warn", `The page counted only ${count(shown)} of these`),
        h("p", null, ACTIONS[action].effect),
        isDestructive && affected.some(({ conditions }) => conditions?.join() !== "DEAD") && h("p", null, CASCADE),
        action === "CANCEL" && field("Reason (optional)", "input", { name: "reason" }),
      ],
      confirm: actionLabel(action, plural(total, "package")),
      isDestructive,
      /** @param {(name: string) => string} entered */
      async action(entered) {
        // After an error, another try meets the skipped packages again, but not the changed ones.
        Object.assign(outcome, { skipped: 0, examples: [] });
        try {
          for (const filter of affected) await apply({ filter, action, reason: entered("reason") }, outcome);
        } catch (error) {
          outcome.hasLostResponse ||= error instanceof ApiError && error.isOutcomeUnknown;
          throw error;
        } finally {
          await showChange(outcome);
        }
        report(action, outcome, total);
        if (outcome.changed >= total) onDone?.();
      },
    };
  });
  openDialog(actionLabel(action, "packages"), content);
}

/** @param {object} request */
const change = (request) => call("SelectionService/ChangePackages", request, { timeout: SCAN_TIMEOUT_SECONDS });

/**
 * @param {{ filter: Filter, action: Action, reason: string }} request
 * @param {Outcome} outcome Updated after each call.
 */
async function apply(request, outcome) {
  let pageToken = "";
  do {
    const response = await change({ ...request, pageToken });
    outcome.changed += Number(response.count);
    outcome.skipped += Number(response.skipped);
    outcome.examples = [...outcome.examples, ...response.skippedPackages].slice(0, SKIPPED_SHOWN);
    outcome.revision = response.revision;
    pageToken = response.nextPageToken;
    if (pageToken) toast(`${ACTIONS[request.action].done} ${plural(outcome.changed, "package")} so far…`);
  } while (pageToken);
}

/**
 * @param {Action} action
 * @param {Outcome} outcome
 * @param {number} confirmed The count that the user confirmed.
 */
function report(action, { changed, skipped, examples, hasLostResponse }, confirmed) {
  // `skipped` includes packages that began to match after the count, but not those that no longer match.
  const skips = skipped > 0 && ` Skipped ${plural(skipped, "matching package")}.`;
  const { done } = ACTIONS[action];
  if (changed >= confirmed) return toast([`${done} ${plural(changed, "package")}.`, skips]);
  const reasons = examples.map(({ queue, id, error }) =>
    h("li", null, packageLink(queue, id), h("p.muted", null, withCode(error.message))),
  );
  openDialog(hasLostResponse ? "The action has finished" : "Some packages were skipped", {
    body: [
      hasLostResponse
        ? notice(
            "neutral",
            [`${done} between ${count(changed)} and ${plural(confirmed, "package")}.`, skips],
            "The response to an earlier try was lost, so the packages that it changed could not be counted.",
          )
        : notice(
            "warn",
            [`${done} ${count(changed)} of ${plural(confirmed, "package")}.`, skips],
            "Packages that changed or were removed after the count are left out.",
          ),
      reasons.length > 0 && h("ul.reasons.stack", null, reasons),
      skipped > reasons.length && h("p.muted", null, `Only the first ${reasons.length} reasons are shown.`),
    ],
  });
}
