// Retry, run now, cancel, roll back and purge, for the packages that a page has shown or counted.

import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { describeFilter } from "../core/filter.js";
import { count, plural } from "../core/format.js";
import { can, showChange } from "../core/session.js";
import { parseDuration } from "../core/values.js";
import { field, openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { facts, notice, packageLink, withCode } from "../ui/widgets.js";

/**
 * @import { Child } from "../core/dom.js"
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
  CANCEL_GRACEFULLY: {
    verb: "Roll back",
    effect: "A worker of the job's queue runs its undos, newest first. The job then ends as cancelled.",
    done: "Requested the cancellation of",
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

/**
 * Retrying or rolling back a dead letter also writes to its origin queue.
 * @type {(action: Action, queue: string, originQueue?: string) => boolean}
 */
export const isPermitted = (action, queue, originQueue) =>
  can("manage", queue) &&
  (!["RETRY", "CANCEL_GRACEFULLY"].includes(action) ||
    !originQueue ||
    can("manage", originQueue) ||
    can("submit", originQueue));

/** @type {(jobs: number) => Child} The fields with which a cancellation chooses whether to run the undos. */
export const rollbackFields = (jobs) => [
  field(
    "Undos",
    "select",
    { name: "undos" },
    h("option", { value: "run" }, `Roll back ${plural(jobs, "job")} (cancel gracefully)`),
    h("option", { value: "skip" }, `Skip the undos of ${plural(jobs, "job")} (cancel at once)`),
  ),
  field("Deadline", "input", { name: "deadline", value: "10m" }),
  h("p.muted", null, "A graceful cancellation is forced at the deadline, unless the job's rollback has started."),
];

/** @type {(entered: (name: string) => string) => string | undefined} The deadline, if the user chose the rollback. */
export const rollbackDeadline = (entered) =>
  entered("undos") === "run" ? parseDuration(entered("deadline"), "Deadline") : undefined;

/**
 * Counts the packages to which an action applies, and asks for confirmation.
 * @param {Action} action
 * @param {Selection} selection
 * @param {() => void} [onDone] Called if all of the counted packages were changed.
 */
export function confirmAction(action, { filters, shown }, onDone) {
  const content = preview(action, filters).then(async ({ total, withUndos, affected }) => {
    const why =
      "They have changed since the page loaded, this action does not apply, or your token does not permit it.";
    if (total === 0) return { body: notice("neutral", "None of these packages would be affected", why) };
    const isDestructive = action !== "RETRY" && action !== "RUN_NOW";
    const skipsUndos = (action === "CANCEL" || action === "PURGE") && withUndos > 0;
    const graceful = skipsUndos && action === "CANCEL" && (await previewRollback(affected));
    const isOnlyDead = affected.every(({ conditions }) => ["DEAD", "FAILED_ROLLBACK"].includes(String(conditions)));
    /** @type {Outcome} */
    const outcome = { changed: 0, skipped: 0, examples: [], revision: "0" };
    return {
      body: [
        h("p", null, "This applies to ", h("strong", null, plural(total, "package")), ":"),
        affected.map((filter) => h("div.scope", null, facts(describeFilter(filter)))),
        total < shown && notice("neutral", `This leaves out ${count(shown - total)} of ${count(shown)} packages`, why),
        total > shown && notice("warn", `The page counted only ${count(shown)} of these`),
        h("p", null, ACTIONS[action].effect),
        (action === "CANCEL" || action === "PURGE") && !isOnlyDead && h("p", null, CASCADE),
        graceful ? rollbackFields(graceful.withUndos) : skipsUndos && skippedUndosNotice(withUndos),
        action.startsWith("CANCEL") && field("Reason (optional)", "input", { name: "reason" }),
      ],
      confirm: actionLabel(action, plural(total, "package")),
      isDestructive,
      /** @param {(name: string) => string} entered */
      async action(entered) {
        const deadline = rollbackDeadline(entered);
        const [chosen, confirmed] = graceful && deadline ? [graceful.action, graceful.total] : [action, total];
        // After an error, another try meets the skipped packages again, but not the changed ones.
        Object.assign(outcome, { skipped: 0, examples: [] });
        try {
          for (const filter of affected)
            await apply({ filter, action: chosen, reason: entered("reason"), deadline }, outcome);
        } catch (error) {
          outcome.hasLostResponse ||= error instanceof ApiError && error.isOutcomeUnknown;
          throw error;
        } finally {
          await showChange(outcome);
        }
        report(chosen, outcome, confirmed);
        if (outcome.changed >= confirmed) onDone?.();
      },
    };
  });
  openDialog(actionLabel(action, "packages"), content);
}

/** @param {object} request */
const change = (request) => call("SelectionService/ChangePackages", request, { timeout: SCAN_TIMEOUT_SECONDS });

/**
 * Counts the packages to which an action applies. `affected` has the filters that select any of them.
 * @param {Action} action
 * @param {Filter[]} filters
 */
async function preview(action, filters) {
  const responses = await Promise.all(filters.map((filter) => change({ filter, action, validateOnly: true })));
  /** @type {(name: "count" | "withUndos") => number} */
  const sum = (name) => responses.reduce((total, response) => total + Number(response[name]), 0);
  const affected = filters.filter((_, index) => responses[index]?.count !== "0");
  return { action, total: sum("count"), withUndos: sum("withUndos"), affected };
}

/**
 * Counts for a graceful cancellation. Returns nothing if it would run no undo, or if it needs a finished upgrade.
 * @param {Filter[]} filters
 */
async function previewRollback(filters) {
  try {
    const counted = await preview("CANCEL_GRACEFULLY", filters);
    return counted.withUndos > 0 ? counted : undefined;
  } catch (error) {
    if (error instanceof ApiError && error.reason === "VERSION_TOO_LOW") return undefined;
    throw error;
  }
}

/** @type {(jobs: number) => Child} */
const skippedUndosNotice = (jobs) =>
  notice("warn", `This skips the undos of ${plural(jobs, "job")}`, "To run them, roll each job back from its page.");

/**
 * @param {{ filter: Filter, action: Action, reason: string, deadline?: string }} request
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
