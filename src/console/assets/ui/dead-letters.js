// Notices about the dead letters that a list of one queue's failures cannot show.

import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { filterParams } from "../core/filter.js";
import { plural } from "../core/format.js";
import { href } from "../core/router.js";
import { can } from "../core/session.js";
import { notice } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Filter } from "../core/types.js"
 */

/**
 * The dead-letter queue of the one queue that a filter names, or an empty string.
 * @type {(filter: Filter, signal: AbortSignal) => Promise<string>}
 */
export async function deadLetterQueueOf({ queue, originQueue }, signal) {
  if (!queue === !originQueue) return "";
  try {
    const response = await call("QueueService/GetQueue", { name: queue || originQueue, staleOk: true }, { signal });
    return response.queue.settings.deadLetterQueue;
  } catch (error) {
    // Dead letters can outlive their origin queue.
    if (error instanceof ApiError && error.status === 404) return "";
    throw error;
  }
}

/** @type {(deadLetterQueue: string | undefined) => Child} */
export const unreadableNotice = (deadLetterQueue) =>
  deadLetterQueue &&
  !can("read", deadLetterQueue) &&
  notice(
    "warn",
    `Your token cannot read the dead-letter queue ${deadLetterQueue}`,
    "Packages that have died are stored there, and are not listed.",
  );

/**
 * A list has either what a queue stores or what originated in it. This counts the matches that only the other has.
 * @type {(filter: Filter, signal: AbortSignal) => Promise<{ queue: string, count: number }>}
 */
export async function countUnlisted(filter, signal) {
  const queue = filter.queue || filter.originQueue || "";
  /** @type {(changes: Filter & { maxRevision?: string }) => Promise<{ count: string, revision: string }>} */
  const count = (changes) =>
    call("SelectionService/CountPackages", { filter: { ...filter, ...changes }, staleOk: true }, { signal });
  const common = await count({ queue, originQueue: queue });
  const other = await count({
    queue: filter.originQueue ?? "",
    originQueue: filter.queue ?? "",
    maxRevision: common.revision,
  });
  return { queue, count: Number(other.count) - Number(common.count) };
}

/** @type {(unlisted: { queue: string, count: number }) => Child} */
export const unlistedNotice = ({ queue, count }) =>
  count > 0 &&
  notice(
    "warn",
    `This list leaves out ${plural(count, "dead letter")}`,
    "They came from another queue, or are in a former dead-letter queue.",
    h("a", { href: href("/failures", { ...filterParams(), queue }) }, "Show them in Failures"),
  );
