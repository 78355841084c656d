// The part of a package's page that comes from history: its runs with their logs, and its recorded payload.

import { h } from "../core/dom.js";
import { bytes, withoutColours } from "../core/format.js";
import { readJob } from "../core/history.js";
import { FAST, poll } from "../core/resource.js";
import { can } from "../core/session.js";
import { detailsAdvice, gapNotice, pollQueue } from "./recording.js";
import { codeBlock, withCode } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Place } from "../core/history.js"
 * @import { Identity, Package, Resubmission, Run } from "../core/types.js"
 * @typedef {{ item: Package, original?: Identity }} Shown
 */

const PRESENT = "OMISSION_UNSPECIFIED";
const IN_GAP = "this node's recording had fallen behind. Another node may have it.";
/** @type {Record<string, string>} NOT_RECORDED usually applies to every run, so one note explains it for all. */
const LOG_OMISSIONS = {
  NOT_CAPTURED: "No log: the worker was lost, its lease ended without an outcome, or it does not capture logs.",
  IN_GAP: `No log: ${IN_GAP}`,
};
/** @type {Record<string, string>} */
const PAYLOAD_OMISSIONS = {
  NOT_RECORDED: "It is not in the history: the queue did not have History details, or the record has expired.",
  TOO_LARGE: "It is not in the history, because it is larger than 64 KiB.",
  IN_GAP: `It is not in the history: ${IN_GAP}`,
};

/**
 * Loads the history of the package that a page shows.
 * @param {string} queue
 * @param {() => Shown | undefined} shown
 */
export function jobHistory(queue, shown) {
  const places = () => placesOf(shown());
  const identity = () => JSON.stringify(places());
  const source = pollQueue(() => places()[0]?.queue ?? queue);
  const resource = poll(
    async (signal) => {
      const [of, revision] = [identity(), BigInt(shown()?.item.revision ?? 0)];
      const records = await Promise.all(places().map((place) => readJob(place, signal)));
      const isBehind = records.some(({ coveredRevision }) => coveredRevision && BigInt(coveredRevision) < revision);
      return { of, records, isBehind };
    },
    {
      // Logs can be large, so they are loaded only when a lease can have ended, until the history has caught up.
      every: (data) => (data?.isBehind ? FAST : Infinity),
      key: () => {
        const { state, fence, createRevision } = shown()?.item ?? {};
        return [
          identity(),
          state,
          fence,
          createRevision,
          places().map((place) => can("read-payload", place.queue)),
        ].join();
      },
    },
  );
  // The resource keeps its previous data while it loads those of another job with the same id.
  const records = () => (resource.data?.of === identity() ? resource.data.records : []);
  const jobs = () => records().flatMap(({ job }) => job ?? []);

  /**
   * The recorded runs, including those before the job moved.
   * @param {Run[]} fallback The package's own attempts without logs, in case its history cannot be read.
   */
  function runs(fallback) {
    const earlier = records().slice(0, -1);
    return [...earlier.flatMap(({ job }) => job?.runs ?? []), ...(records().at(-1)?.job?.runs ?? fallback)];
  }

  /** @returns {{ payload?: string, whyMissing: string }} */
  function payload() {
    const job = jobs().findLast((each) => each.payloadOmission === PRESENT);
    if (job) return { payload: job.package.payload, whyMissing: "" };
    const [first] = records();
    if (!first || first.problem) return { whyMissing: "" };
    return { whyMissing: PAYLOAD_OMISSIONS[first.job?.payloadOmission ?? "NOT_RECORDED"] ?? "" };
  }

  /**
   * How to submit the job again. Its first record in the same queue is preferred, because a dead letter and the copy
   * that returns from it have lost some options.
   * @param {Resubmission | undefined} own That of the record which the page shows.
   */
  function resubmission(own) {
    const recorded = jobs().flatMap((job) => job.resubmission ?? []);
    return recorded.find((each) => !own || each.package.queue === own.package.queue) ?? own;
  }

  /**
   * Says what the runs lack, and why.
   * @param {string | undefined} otherProblem An error of the timeline's other sources.
   * @returns {Child}
   */
  function notes(otherProblem) {
    const problems = [otherProblem, resource.error?.message, ...records().map(({ problem }) => problem)];
    const isReadable = records().some(({ problem }) => !problem);
    const isRecording = isReadable && Boolean(source.data?.settings.historyDetails);
    const texts = [
      ...[...new Set(problems)].map((problem) => problem && withCode(problem)),
      jobs().some((job) => job.hasEarlierRuns) && "Only the latest 100 attempts are shown.",
      isRecording && shown()?.item.state === "LEASED" && "The log of the current attempt appears when it ends.",
      runs([]).some((run) => run.logOmission === "NOT_RECORDED") &&
        "Attempts without a log ran while the queue did not have History details, or their logs have expired.",
      isReadable && detailsAdvice(source.data),
    ];
    return [
      texts.map((text) => text && h("p.card-body.muted", null, text)),
      gapNotice(jobs()[0]?.gaps ?? [], "Attempts that ended in a gap are missing."),
    ];
  }

  return { runs, payload, resubmission, notes, source, isLoading: () => resource.isLoading };
}

/**
 * A job that has moved has its earlier runs under its original queue and id.
 * @type {(shown: Shown | undefined) => Place[]}
 */
function placesOf(shown) {
  if (!shown?.item.createTime) return [];
  const { item, original } = shown;
  const own = { queue: item.queue, id: item.id, createTime: item.createTime };
  if (original) {
    const { queue, id, createTime } = original;
    return queue && (queue !== own.queue || id !== own.id) ? [{ queue, id, createTime }, own] : [own];
  }
  // A dead letter that is no longer stored names its origin only in its labels.
  const { "wharf.attempts": isLetter, "wharf.origin-queue": queue, "wharf.origin-id": id } = item.labels;
  return isLetter && queue && id ? [{ ...own, queue, id, movedTo: `${own.queue}/${own.id}` }, own] : [own];
}

/** @type {(run: Run) => Child} */
export function runLog({ log, droppedLogBytes = "0", logOmission }) {
  if (logOmission !== PRESENT) {
    const reason = LOG_OMISSIONS[logOmission ?? ""];
    return reason && h("p.muted", null, reason);
  }
  const isCut = Number(droppedLogBytes) > 0;
  if (!log && !isCut) return h("p.muted", null, "The handler logged nothing.");
  return h(
    "div.log",
    null,
    isCut && h("p.muted", null, `The first ${bytes(droppedLogBytes)} of this log were dropped.`),
    log && codeBlock(withoutColours(log)),
  );
}
