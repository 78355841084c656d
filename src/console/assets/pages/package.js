// Why is this job stuck? One package with its explanation, progress, attempts, logs, steps, payload and result.

import { packageButtons, submitAgainButton } from "../actions/package.js";
import { stepButton } from "../actions/steps.js";
import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { capitalized, percent, withLocalTimes, withoutColours, words } from "../core/format.js";
import { findEntry, followMoves, isSameTime, movedPlace } from "../core/history.js";
import { FAST, SLOW, poll } from "../core/resource.js";
import { historyHref, href, packageHref, param, queueHref } from "../core/router.js";
import { can } from "../core/session.js";
import { SETTING_GROUPS, settingText } from "../core/settings.js";
import { inputsCard } from "../ui/inputs.js";
import { jobHistory } from "../ui/job-history.js";
import { UNFINISHED } from "../ui/package-list.js";
import { isConsumed } from "../ui/package-table.js";
import { REDACTED, bytesCard } from "../ui/payload.js";
import { recordedText } from "../ui/recording.js";
import { isCall, pollSteps } from "../ui/steps.js";
import { timeline } from "../ui/timeline.js";
import * as ui from "../ui/widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Attempt, Identity, Job, Package, Page, Queue, Resubmission } from "../core/types.js"
 * @typedef {object} Found
 * @property {Package} item
 * @property {boolean} isRemoved
 * @property {Job} [job] Set if the package is stored.
 * @property {Identity} [original] Set if the package is a copy.
 * @property {Resubmission} [resubmission]
 * @property {Attempt[]} [recorded] The attempts from the history.
 * @property {boolean} [isPurged]
 * @property {boolean} [isFinal] Whether the history shows how the job ended.
 */

const EXPLAIN_TIMEOUT_SECONDS = 2;
const NO_SUCH_JOB = "The job that this link names is neither in its queue nor in this node's history.";
/** The settings that decide how long a queue knows a job. */
const RETENTION = ["keepFinished", "keepFinishedCount", "keepFinishedBytes", "keepDead", "dedupWindow"];
/** @type {Record<string, RegExp>} Finds the id of the blocking package in the text of an explanation's reason. */
const BLOCKERS = {
  GROUP_BLOCKED: /its earlier package `(.+)` is \w+$/,
  UNIQUE_KEY_BUSY: /^package `(.+)` has the same unique key/,
};
/** @type {Record<string, string>} The title for each code of a cancellation. */
const CANCELLATIONS = {
  CANCELLED: "Reason for cancelling",
  CANCEL_REQUESTED: "Reason for cancelling",
  CLEANUP_INCOMPLETE: "Cancelled before its clean-up had finished",
  ROLLED_BACK: "Cause of the rollback",
  REPLACED: "Replaced by a later package with its unique key",
  DEPENDENCY_FAILED: "Cancelled because a dependency failed",
  PARENT_FINISHED: "Cancelled because its parent has finished",
};

/**
 * @param {string} queue
 * @param {string} id
 * @returns {Page}
 */
export function packagePage(queue, id) {
  const found = poll((signal) => findPackage(queue, id, signal), {
    // A completed package no longer changes, and its result can be large.
    every: (data) => (data?.item.state === "COMPLETED" ? SLOW : FAST),
    key: () => `${param("created")} ${param("record")}`,
  });
  const history = jobHistory(queue, () => found.data);
  const attempts = poll((signal) => call("InspectService/ListAttempts", { queue, id }, { signal }));
  const steps = pollSteps(queue, id);
  const explanation = poll(
    (signal) => call("PackageService/ExplainPackage", { queue, id }, { signal, timeout: EXPLAIN_TIMEOUT_SECONDS }),
    { optional: true },
  );
  // The payload is loaded once for each package that has had this id, and again when a correction or `continue_as` can
  // have replaced it.
  // It comes with the results of the inputs, so it is also loaded when another input has been completed.
  const firstStep = () => steps.data?.find(isCall)?.createTime;
  const completedInputs = () => found.data?.item.inputs.filter((input) => input.completed).length;
  const payload = poll(
    async (signal) => {
      if (!found.data || found.data.isRemoved || !can("read-payload", queue)) return null;
      const request = { queue, id, withPayload: true, staleOk: true };
      return (await call("PackageService/GetPackage", request, { signal })).package;
    },
    {
      every: Infinity,
      key: () =>
        `${found.data?.item.createRevision} ${found.data?.job?.retriable} ${found.data?.item.lastFailure?.time} ${firstStep()} ${completedInputs()} ${can("read-payload", queue)}`,
    },
  );
  const [payloadCard, resultCard, checkpointCard] = [
    bytesCard("Payload"),
    bytesCard("Result"),
    bytesCard("Checkpoint"),
  ];

  /** @param {Package} item */
  function diagnosis(item) {
    const { data, error } = explanation;
    if (error) return h("p.card-body.muted", null, "The explanation needs the leader: ", ui.withCode(error.message));
    if (data?.state !== item.state) return h("p.card-body.muted", null, "Asking the leader…");
    const reasons = data.reasons.map(({ code, why, remedy }) => {
      const blocker = BLOCKERS[code]?.exec(why)?.[1];
      return h(
        "li",
        null,
        h("strong", null, ui.withCode(capitalized(withLocalTimes(withoutColours(why))))),
        remedy && h("p.muted", null, remedyText(remedy)),
        blocker && h("p", null, h("a", { href: packageHref(queue, blocker) }, "Open the package that blocks it")),
      );
    });
    return h("ul.card-body.reasons", null, reasons);
  }

  /**
   * The payload from the queue or, once the queue has discarded it, from the history. Undefined if neither has it.
   * @param {Found} data
   */
  function knownPayload({ item, job, isRemoved }) {
    const isKept = UNFINISHED.includes(item.state) || (item.state === "DEAD" && !item.movedTo) || job?.stranded;
    if (isRemoved || !isKept) return history.payload().payload;
    return payload.data?.createRevision === item.createRevision ? payload.data.payload : undefined;
  }

  const isPayloadLoading = () => payload.isLoading || history.isLoading();

  /** @param {Found} data */
  function whyNoPayload(data) {
    if (!can("read-payload", queue)) return REDACTED;
    if (knownPayload(data) === "") return "Empty.";
    if (isPayloadLoading() || payload.error) return payload.error?.message ?? "Loading…";
    if (data.isPurged) return `Discarded by the purge. ${history.payload().whyMissing}`;
    const fate = data.item.movedTo
      ? "The payload has moved to another queue with the package."
      : "Discarded when the package finished.";
    return `${fate} ${history.payload().whyMissing}`;
  }

  /** @param {Package} item */
  function whyNoInputResult(item) {
    if (!can("read-payload", queue)) return "Hidden: needs read-payload";
    if (payload.isLoading || payload.error) return payload.error?.message ?? "Loading…";
    return UNFINISHED.includes(item.state) || (item.state === "DEAD" && !item.movedTo) ? "Empty" : "No longer stored";
  }

  /** The origin queue of a dead letter, if that queue has been deleted. */
  function lostOrigin() {
    const labels = found.data?.job?.package.labels ?? {};
    return (
      "wharf.attempts" in labels && history.source.error?.reason === "QUEUE_NOT_FOUND" && labels["wharf.origin-queue"]
    );
  }

  /** @param {Found} data */
  function content(data) {
    const { item, job, recorded, isRemoved } = data;
    const noResult = item.redacted ? REDACTED : item.resultEvicted || isRemoved ? "No longer stored." : "Empty.";
    // The attempts and steps that are stored under a removed package's id belong to a later job.
    const error = isRemoved ? undefined : (attempts.error ?? steps.error);
    const ended = (isRemoved ? recorded : attempts.data?.attempts) ?? [];
    return [
      isRemoved || data.isPurged ? removalNotice(data) : ui.card("Explanation", diagnosis(item)),
      lostOrigin() &&
        ui.notice(
          "warn",
          ui.withCode(`Its origin queue \`${lostOrigin()}\` no longer exists`),
          "To retry the job, create that queue again.",
        ),
      progressCard(item),
      inputsCard(item, payload.data?.inputs, whyNoInputResult(item)),
      h(
        "div.columns",
        null,
        h(
          "div.stack",
          null,
          failureCard(item),
          ui.card("Timeline", [
            timeline(
              item,
              history.runs(ended.map((attempt) => ({ attempt }))),
              (!isRemoved && steps.data) || [],
              (step) => stepButton(item, step),
            ),
            history.notes(error?.message),
          ]),
        ),
        h(
          "div.stack",
          null,
          item.createTime && ui.card("Details", h("div.card-body", null, details(item, job?.original))),
          payloadCard(knownPayload(data) ?? "", item.contentType, whyNoPayload(data)),
          item.state === "COMPLETED" && resultCard(item.result, item.resultContentType, noResult),
          item.checkpoint && checkpointCard(item.checkpoint, "", ""),
        ),
      ),
    ];
  }

  /** @param {Found} data */
  function submitAgain(data) {
    const resubmission = history.resubmission(data.resubmission);
    return resubmission && submitAgainButton(resubmission, knownPayload(data), isPayloadLoading());
  }

  const view = () => [
    ui.pageHeader(found.data?.job?.original?.id ?? id, {
      trail: [
        ["Queues", href("/queues")],
        [queue, queueHref(queue)],
      ],
      badges: found.data && statusBadge(found.data),
      actions: found.data && [
        found.data.job && packageButtons(found.data.job, steps.data ?? [], !lostOrigin()),
        submitAgain(found.data),
      ],
    }),
    found.error?.reason === "PACKAGE_NOT_FOUND" ? notFound(history.source.data) : ui.loaded(found, content),
  ];
  return { title: id, view };
}

/**
 * Reads a package from its queue or, once it has been removed, from the node's history. If the job has moved, this
 * opens its current record, unless the parameter `record` is set. If several jobs have had the id, the parameter
 * `created` selects one by its creation time. The default is the last.
 * @param {string} queue
 * @param {string} id
 * @param {AbortSignal} signal
 * @returns {Promise<Found>}
 */
async function findPackage(queue, id, signal) {
  const { hash } = location;
  const created = param("created");
  const stored = await readStored(queue, id, created, signal);
  const record = stored instanceof ApiError ? { queue, id } : { queue: stored.package.queue, id: stored.package.id };
  if (!(stored instanceof ApiError) && stored.package.createTime) {
    if ((record.queue !== queue || record.id !== id) && location.hash === hash)
      location.replace(packageHref(record.queue, record.id, { created: created && stored.package.createTime }));
    /** @type {Job} */
    const job = { retriable: false, stranded: false, ...stored };
    const { package: item, original, resubmission } = job;
    // A job's own record can outlive its dead letter.
    const end =
      item.movedTo && !param("record") ? await followMoves({ package: item, attempts: [] }, signal) : undefined;
    return { item, job, original, resubmission, isRemoved: false, isPurged: end?.isPurged };
  }
  const known = stored instanceof ApiError ? undefined : stored.package;
  const recorded = await readRecorded({ ...record, createTime: created }, known, signal);
  if (recorded) return recorded;
  if (stored instanceof ApiError) throw stored;
  return { item: stored.package, isRemoved: true };
}

/**
 * Reads a removed package from the history, unless that contradicts what the queue still knows of it.
 * @type {(job: Identity, known: Package | undefined, signal: AbortSignal) => Promise<Found | undefined>}
 */
async function readRecorded(job, known, signal) {
  const first = await findEntry(job, signal).catch(() => undefined);
  if (!first) return undefined;
  const { entry, isFinal, isPurged } = param("record")
    ? { entry: first, isFinal: !first.package.movedTo, isPurged: false }
    : await followMoves(first, signal);
  // The queue remembers a dead job that was purged by its id as cancelled.
  const states = [first.package.state, entry.package.state, isPurged && "CANCELLED"];
  if (known && !states.includes(known.state)) return undefined;
  const item = { ...entry.package, ...(isPurged && { state: "DEAD" }) };
  if (!isFinal && known?.lastFailure) item.lastFailure = known.lastFailure;
  const original = entry === first ? undefined : first.package;
  const { attempts: recorded, resubmission } = entry;
  return { item, original, resubmission, recorded, isRemoved: true, isPurged, isFinal };
}

/** @param {Found} found */
function removalNotice({ item, original, recorded, isPurged, isFinal }) {
  const source = recorded && [
    "This is its entry in the node's history: it was submitted ",
    ui.fullTime((original ?? item).createTime),
    item.finishTime && [item.state === "DEAD" ? " and died " : " and ended ", ui.fullTime(item.finishTime)],
    ".",
    !param("created") && " A later job with this id may not have been recorded.",
  ];
  if (isPurged) return ui.notice("neutral", "This job died and was purged", "It can no longer be retried.", source);
  const caveat = recorded && !isFinal && "The history does not show how the job ended. It may have run since.";
  return ui.notice("neutral", "The queue no longer stores this package", source, caveat);
}

/**
 * Returns an error if the queue does not store the job, which the history may then have.
 * @type {(queue: string, id: string, created: string, signal: AbortSignal) => Promise<ApiError |
 *   { package: Package, original?: Identity }>}
 */
async function readStored(queue, id, created, signal) {
  const method = param("record") ? "PackageService/GetPackage" : "JobService/GetJob";
  try {
    /** @type {{ package: Package, original?: Identity }} */
    const stored = await call(method, { queue, id, staleOk: true }, { signal });
    const { package: item, original } = stored;
    if (!created || (item.createTime && [item, original].some((each) => isSameTime(each?.createTime, created))))
      return stored;
    return new ApiError(404, "PACKAGE_NOT_FOUND", NO_SUCH_JOB);
  } catch (error) {
    if (error instanceof ApiError && ["PACKAGE_NOT_FOUND", "QUEUE_NOT_FOUND"].includes(error.reason)) return error;
    throw error;
  }
}

/** @param {Queue | undefined} queue */
function notFound(queue) {
  const settings = Object.values(SETTING_GROUPS)
    .flat()
    .filter(({ path }) => RETENTION.includes(path));
  return [
    h("div.card", null, ui.empty("Not found", `${NO_SUCH_JOB} It may have finished, and been removed.`)),
    queue &&
      ui.factsCard("What the queue keeps", [
        ...settings.map(
          (each) => /** @type {[string, Child]} */ ([each.label, settingText(queue.settings, each) || each.unset]),
        ),
        ["History", recordedText(queue.settings)],
      ]),
  ];
}

/** @param {Found} found */
function statusBadge({ item, job }) {
  if (job?.stranded) return ui.stateBadge("STRANDED");
  if (isConsumed(item)) return ui.badge("Dead letter, consumed");
  if (job?.retriable && item.state !== "DEAD") return ui.badge("Dead letter", "bad");
  return ui.stateBadge(item.suspended ? "SUSPENDED" : item.state);
}

/** @type {(item: Package) => Child} */
const progressCard = ({ progress, state }) =>
  progress &&
  ui.card(
    state === "LEASED" ? "Progress" : "Progress of the last run",
    h(
      "div.card-body",
      null,
      ui.meter(progress.fraction),
      progress.message && h("p", null, withoutColours(progress.message)),
    ),
    [h("strong", null, percent(progress.fraction)), ui.muted(["reported ", ui.ago(progress.time)])],
  );

/**
 * Shows the command that ends a remedy, such as `start one: wharf work ...`, as code.
 * @param {string} remedy
 * @returns {Child}
 */
function remedyText(remedy) {
  const [, advice, command] = /^(|.*?: )(wharf .*)$/.exec(remedy) ?? [];
  return command
    ? [ui.withCode(capitalized(advice ?? "")), h("code", null, command)]
    : ui.withCode(capitalized(remedy));
}

/** @param {Package} item */
function failureCard({ queue, state, lastFailure, labels }) {
  const message = lastFailure?.message ?? labels["wharf.error"];
  if (message === undefined) return undefined;
  // A worker can fail a package with any code, including those of a cancellation.
  const code =
    state === "CANCELLED" && lastFailure && Object.hasOwn(CANCELLATIONS, lastFailure.code) ? lastFailure.code : "";
  const replacement = code === "REPLACED" && /^replaced by package `(.+)`$/.exec(message)?.[1];
  const text = withoutColours(message) || words(lastFailure?.cause ?? labels["wharf.cause"] ?? "FAILED");
  return ui.card(
    CANCELLATIONS[code] ?? "Last error",
    h("div.card-body", null, replacement ? ui.packageLink(queue, replacement) : ui.codeBlock(text)),
    lastFailure?.code && h("code", null, lastFailure.code),
  );
}

/** @type {(item: Package, original?: Identity) => Child} */
function details(item, original) {
  const { "wharf.origin-queue": originQueue, "wharf.origin-id": originId } = item.labels;
  const { "wharf.schedule": schedule, "wharf.batch": callbackOf } = item.labels;
  const labels = Object.fromEntries(Object.entries(item.labels).filter(([key]) => key !== "wharf.error"));
  return ui.facts([
    ["Queue", ui.queueLink(item.queue)],
    ["Stored as", original && original.id !== item.id && h("code", null, item.id)],
    ["Kind", item.kind],
    ["Group", item.groupKey],
    ["Unique key", item.uniqueKey],
    ["Batch", item.batch && ui.batchLink(item.batch)],
    ["Callback of", callbackOf && ui.batchLink(callbackOf)],
    ["Schedule", schedule && ui.scheduleLink(schedule)],
    ["Priority", item.priority],
    ["Attempts", attemptsText(item)],
    ["Submitted", ui.fullTime((original ?? item).createTime)],
    ["Not before", item.state === "SCHEDULED" && !item.suspended && ui.fullTime(item.notBefore)],
    ["Expires", UNFINISHED.includes(item.state) && ui.fullTime(item.expireTime)],
    ["Finished", ui.fullTime(item.finishTime)],
    ["Worker", item.worker],
    ["Reply to", item.replyTo && ui.queueLink(item.replyTo)],
    ["Forward to", item.forwardTo],
    ["Moved to", item.movedTo && movedLink(item)],
    ["Origin", originQueue && originId && ui.placeLink(originQueue, originId)],
    [
      "Earlier attempts",
      original?.queue &&
        original.id !== item.id &&
        h(
          "a",
          { href: packageHref(original.queue, original.id, { record: 1, created: original.createTime }) },
          "Open the original record",
        ),
    ],
    ["History", h("a", { href: historyHref(item.queue, { id: item.id }) }, "All jobs with this id")],
    ["Labels", ui.labelList(labels)],
  ]);
}

/** @type {(item: Package) => string} A dead letter shows the attempts of its job, until it has had one of its own. */
const attemptsText = ({ attempts, maxAttempts, labels }) =>
  attempts === 0 && "wharf.attempts" in labels
    ? `${labels["wharf.attempts"]}, before the job died`
    : `${attempts} of ${maxAttempts}`;

/** @param {Package} item */
function movedLink(item) {
  const place = movedPlace(item);
  return place ? ui.placeLink(place.queue, place.id) : item.movedTo;
}
