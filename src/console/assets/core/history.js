// Reads the node's history: searches, and what it has recorded of one job.
//
// An id can be used again, so a job is identified by its queue, its id and its creation time.

import { ApiError, call } from "./api.js";
import { can } from "./session.js";

/**
 * @import { Gap, HistoryEntry, Identity, JobHistory, Package, Responses } from "./types.js"
 * @typedef {Identity & { movedTo?: string }} Place With `movedTo`, it names the job that became this dead letter, and
 *   `createTime` is the letter's.
 * @typedef {{ queue: string, job?: JobHistory, problem?: string, coveredRevision?: string }} JobRecord `problem` says
 *   why the history could not be read.
 * @typedef {HistoryEntry & { hasLaterGap?: boolean }} Latest With `hasLaterGap`, a newer entry may be missing.
 * @typedef {{ entries: HistoryEntry[], nextPageToken: string, node: string, gaps: Gap[], oldestTime?: string,
 *   examined: number, withoutPayload: number, leftOutQueues: boolean }} Matches
 */

const PAGE_SIZE = 50;
/** The calls that one page of results can take. Each examines up to 50,000 packages. */
const MAX_SEARCH_CALLS = 10;
const ENTRIES_PER_CALL = 200;
/** Each death with a retry from a dead-letter queue is two moves. */
const MAX_MOVES = 20;

/** @type {(a: string | undefined, b: string | undefined) => boolean} */
export const isSameTime = (a, b) => Date.parse(a ?? "") === Date.parse(b ?? "");

/**
 * The latest entry of the job that was created at a time or, without one, of the last job that had the id.
 * @type {(job: Identity, signal: AbortSignal) => Promise<Latest | undefined>}
 */
export const findEntry = ({ queue, id, createTime }, signal) =>
  createTime
    ? findLatest({ queue, id, since: createTime }, (item) => isSameTime(item.createTime, createTime), signal)
    : findLatest({ queue, id, pageSize: 1 }, () => true, signal);

/** @type {(request: object, matches: (item: Package) => boolean, signal: AbortSignal) => Promise<Latest | undefined>} */
async function findLatest(request, matches, signal) {
  let pageToken = "";
  do {
    const page = await call(
      "PackageService/ListHistory",
      { pageSize: ENTRIES_PER_CALL, ...request, pageToken },
      { signal },
    );
    const entry = page.entries.find((each) => matches(each.package));
    if (entry)
      return {
        ...entry,
        hasLaterGap: page.gaps.some((gap) => BigInt(gap.toRevision) > BigInt(entry.package.revision)),
      };
    pageToken = page.nextPageToken;
  } while (pageToken);
  return undefined;
}

/**
 * Where a package has moved. `movedTo` is `queue/id`, and both parts can contain slashes. The copy's id begins like the
 * original's, without the `#` suffix of a dead letter.
 * @type {(item: Package) => Identity | undefined}
 */
export function movedPlace({ id, movedTo }) {
  const [parts, stem] = [movedTo.split("/"), id.replace(/(#\d+)+$/, "").slice(0, 50)];
  const split = [2, 1].find((length) => parts.length > length && parts.slice(length).join("/").startsWith(stem));
  return split ? { queue: parts.slice(0, split).join("/"), id: parts.slice(split).join("/") } : undefined;
}

/**
 * Follows a job that has no current record through its dead letters and their copies. `entry` is the last record as
 * which it ran. The history has no row for a purge, but a dead job that is neither stored nor moved was purged.
 * @type {(first: Latest, signal: AbortSignal) => Promise<{ entry: HistoryEntry, isPurged: boolean, isFinal: boolean }>}
 */
export async function followMoves(first, signal) {
  let [entry, last] = [first, first];
  for (let moves = 0; moves < MAX_MOVES; moves++) {
    const { createRevision, revision, finishTime } = last.package;
    const place = movedPlace(last.package);
    // A copy is created just before the record that it replaces ends.
    const isCopy = (/** @type {Package} */ item) =>
      BigInt(createRevision) < BigInt(item.createRevision) && BigInt(item.createRevision) <= BigInt(revision);
    const next = place && (await findLatest({ ...place, since: finishTime }, isCopy, signal).catch(() => undefined));
    if (!next) break;
    last = next;
    if (!isLetter(next.package)) entry = next;
  }
  const { state, movedTo } = last.package;
  const isFinal = !movedTo && !(state === "DEAD" && last.hasLaterGap);
  return {
    entry,
    isFinal,
    isPurged: isFinal && (state === "DEAD" || (state === "CANCELLED" && isLetter(last.package))),
  };
}

/** @type {(item: Package) => boolean} */
const isLetter = ({ labels }) => "wharf.attempts" in labels;

/**
 * The payload and the runs of a job in one queue.
 * @type {(place: Place, signal: AbortSignal) => Promise<JobRecord>}
 */
export async function readJob({ queue, id, createTime, movedTo }, signal) {
  if (!can("read-payload", queue))
    return {
      queue,
      problem: `Logs are hidden, because your token lacks the permission read-payload for \`${queue}\`.`,
    };
  try {
    const request = { queue, id, createTime };
    const { jobs, coveredRevision } = await call("HistoryService/GetJobHistory", request, { signal });
    // If the history lacks the job, the response can still have an earlier one with its id.
    const job = jobs.find(({ package: item }) =>
      movedTo ? item.movedTo === movedTo : isSameTime(item.createTime, createTime),
    );
    return { queue, coveredRevision, job };
  } catch (error) {
    if (error instanceof ApiError && !error.isTemporary) return { queue, problem: error.message };
    throw error;
  }
}

/**
 * One page of matches. A response can be short or empty, so this continues until the page is full, the history ends or
 * the limit of calls is reached.
 * @type {(conditions: object, pageToken: string, signal: AbortSignal) => Promise<Matches>}
 */
export async function searchHistory(conditions, pageToken, signal) {
  /** @type {Responses["HistoryService/SearchHistory"][]} */
  const pages = [];
  /** @type {HistoryEntry[]} */
  const entries = [];
  for (;;) {
    const request = { ...conditions, pageToken, pageSize: PAGE_SIZE - entries.length };
    const page = await call("HistoryService/SearchHistory", request, { signal });
    pages.push(page);
    entries.push(...page.entries);
    pageToken = page.nextPageToken;
    if (pageToken && entries.length < PAGE_SIZE && pages.length < MAX_SEARCH_CALLS) continue;
    return {
      ...page,
      entries,
      oldestTime: pages.findLast((each) => each.oldestTime)?.oldestTime,
      leftOutQueues: pages.some((each) => each.leftOutQueues),
      examined: pages.reduce((sum, each) => sum + Number(each.examined), 0),
      withoutPayload: pages.reduce((sum, each) => sum + Number(each.withoutPayload), 0),
    };
  }
}
