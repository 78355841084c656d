// The owners of schedules, routes, alerts and dead-letter settings. An object is suspended while its owner lacks a
// permission that it needs.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { notice } from "./widgets.js";

/** @import { Reference } from "../core/types.js" */

/**
 * Loads the objects whose owner is gone or lacks a permission, as a function that finds one of them.
 * @param {AbortSignal} signal
 * @param {string} [queue] Only the objects that send to this queue.
 * @returns {Promise<(type: "ROUTE" | "ALERT" | "QUEUE", name: string) => Reference | undefined>}
 */
export async function loadOrphans(signal, queue) {
  /** @type {Map<string, Reference>} */
  const found = new Map();
  let pageToken = "";
  do {
    const page = await call(
      "AccessService/ListReferences",
      { queue, orphaned: true, pageToken, staleOk: true },
      { signal },
    );
    for (const reference of page.references) found.set(`${reference.type} ${reference.name}`, reference);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return (type, name) => found.get(`${type} ${name}`);
}

/** @param {{ owner: string, suspended: boolean } | undefined} reference */
export const suspensionNotice = (reference, title = "Suspended, so it sends nothing") =>
  reference?.suspended &&
  notice(
    "bad",
    title,
    ["Its owner ", h("code", null, reference.owner), " was revoked, or has lost a permission that it needs."],
    ["Remedy: restore the permission, or run ", h("code", null, `wharf token adopt ${reference.owner}`), "."],
  );
