// Retry, run now, cancel, roll back and purge, for the packages that a page has shown or counted.

import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { describeFilter } from "../core/filter.js";
import { count, plural } from "../core/format.js";
import { can, showChange } from "../core/session.js";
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
 * @typedef {{ withUndos: number, undos: number }} Undos The jobs whose families have pending undos, and those undos.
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
    effect: "Each ends as cancelled, and its payload is discarded. This cannot be undone.",
    done: "Cancelled",
  },
  CANCEL_GRACEFULLY: {
    verb: "Roll back",
    effect:
      "Each dead job returns to its queue, where a worker runs its undos, newest first, after those of its children. " +
      "It then ends as cancelled.",
    done: "Requested the rollback of",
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

/**
 * Counts the packages to which an action applies, and asks for confirmation.
 * @param {Action} action
 * @param {Selection} selection
 * @param {() => void} [onDone] Called if all of the counted packages were changed.
 * @param {boolean} [force] For CANCEL and PURGE: skip the undos.
 */
export function confirmAction(action, selection, onDone, force = false) {
  const { shown } = selection;
  // On the wire, the rollback of dead jobs is a cancellation, which would take the unfinished ones too.
  const filters = selection.filters.map((filter) =>
    action === "CANCEL_GRACEFULLY" && !filter.conditions?.length ? { ...filter, conditions: ["DEAD"] } : filter,
  );
  /** @type {(object: string) => string} */
  const label = (object) => actionLabel(action, object) + (force ? " by force" : "");
  const content = preview(action, filters, force).then(async (counted) => {
    const { total, affected } = counted;
    const maySpare = action === "PURGE" && !force && counted.skipped > 0;
    const spared = maySpare ? await preview(action, filters, true) : { withUndos: 0, undos: 0 };
    const sparing = spared.withUndos > 0 && sparedNotice(spared);
    const canForce = Boolean(sparing) || (action === "CANCEL" && !force && counted.withUndos > 0);
    const alternative = canForce && byForce(action, selection, onDone);
    const why =
      action === "CANCEL_GRACEFULLY"
        ? "They have no undos or children, they have changed since the page loaded, or your token does not permit it."
        : "They have changed since the page loaded, this action does not apply, or your token does not permit it.";
    if (total === 0)
      return { body: sparing || notice("neutral", "None of these packages would be affected", why), alternative };
    const isDestructive = action !== "RETRY" && action !== "RUN_NOW";
    const isOnlyDead = affected.every(({ conditions }) => ["DEAD", "FAILED_ROLLBACK"].includes(String(conditions)));
    const leftOut = shown - total - spared.withUndos;
    /** @type {Outcome} */
    const outcome = { changed: 0, skipped: 0, examples: [], revision: "0" };
    return {
      body: [
        h("p", null, "This applies to ", h("strong", null, plural(total, "package")), ":"),
        affected.map((filter) => h("div.scope", null, facts(describeFilter(filter)))),
        leftOut > 0 && notice("neutral", `This leaves out ${count(leftOut)} of ${count(shown)} packages`, why),
        total > shown && notice("warn", `The page counted only ${count(shown)} of these`),
        h("p", null, ACTIONS[action].effect),
        (action === "CANCEL" || action === "PURGE") && !isOnlyDead && h("p", null, CASCADE),
        isDestructive && undosNotice(action, counted, force),
        sparing,
        action.startsWith("CANCEL") && field("Reason (optional)", "input", { name: "reason" }),
      ],
      confirm: label(plural(total, "package")),
      alternative,
      isDestructive,
      /** @param {(name: string) => string} entered */
      async action(entered) {
        // After an error, another try meets the skipped packages again, but not the changed ones.
        Object.assign(outcome, { skipped: 0, examples: [] });
        try {
          for (const filter of affected) await apply({ filter, action, reason: entered("reason"), force }, outcome);
        } catch (error) {
          outcome.hasLostResponse ||= error instanceof ApiError && error.isOutcomeUnknown;
          throw error;
        } finally {
          await showChange(outcome);
        }
        report(action, outcome, total, spared.withUndos);
        if (outcome.changed >= total) onDone?.();
      },
    };
  });
  openDialog(label("packages"), content);
}

/** @type {(action: Action, selection: Selection, onDone?: () => void) => { label: string, open: () => void }} */
export const byForce = (action, selection, onDone) => ({
  label: actionLabel(action, "by force…"),
  open: () => confirmAction(action, selection, onDone, true),
});

/** @type {(counted: Undos) => string} */
const undosOf = ({ withUndos, undos }) => `${plural(undos, "undo")} of ${plural(withUndos, "job")}`;

/** @type {(action: Action, counted: Undos, force: boolean) => Child} Says whether the action runs or skips undos. */
export function undosNotice(action, counted, force) {
  if (counted.withUndos === 0) return undefined;
  if (action === "CANCEL_GRACEFULLY" || (action === "CANCEL" && !force))
    return notice("neutral", `This runs ${undosOf(counted)}`, "A job ends once it and its children are rolled back.");
  return notice("warn", `This skips ${undosOf(counted)}`, "Their effects remain, and so do those of their children.");
}

/** @type {(spared: Undos) => Child} */
const sparedNotice = ({ withUndos, undos }) =>
  notice(
    "neutral",
    `This spares ${plural(withUndos, "job")} with ${plural(undos, "pending undo")}`,
    "To run the undos, roll those jobs back or cancel them.",
  );

/** @param {object} request */
const change = (request) => call("SelectionService/ChangePackages", request, { timeout: SCAN_TIMEOUT_SECONDS });

/**
 * Counts the packages to which an action applies. `affected` has the filters that select any of them.
 * @param {Action} action
 * @param {Filter[]} filters
 * @param {boolean} force
 */
export async function preview(action, filters, force) {
  const responses = await Promise.all(filters.map((filter) => change({ filter, action, force, validateOnly: true })));
  /** @type {(name: "count" | "skipped" | "withUndos" | "undos") => number} */
  const sum = (name) => responses.reduce((total, response) => total + Number(response[name]), 0);
  const affected = filters.filter((_, index) => responses[index]?.count !== "0");
  return { total: sum("count"), skipped: sum("skipped"), withUndos: sum("withUndos"), undos: sum("undos"), affected };
}

/**
 * @param {{ filter: Filter, action: Action, reason: string, force: boolean }} request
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
 * @param {number} spared The jobs that a purge has left because of their undos. They can be among the skipped ones.
 */
function report(action, { changed, skipped, examples, hasLostResponse }, confirmed, spared) {
  // `skipped` includes packages that began to match after the count, but not those that no longer match.
  const skips = [
    spared > 0 && ` Spared ${plural(spared, "job")} with pending undos.`,
    skipped > spared && ` Skipped ${plural(skipped - spared, "matching package")}.`,
  ];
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
