// The owners of schedules, routes and alerts. An object is suspended while its owner lacks a permission that it needs.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { notice } from "./widgets.js";

/** @import { Reference } from "../core/types.js" */

/**
 * Loads the objects whose owner is gone or lacks a permission, as a function that finds one of them.
 * @param {AbortSignal} signal
 * @returns {Promise<(type: "ROUTE" | "ALERT", name: string) => Reference | undefined>}
 */
export async function loadOrphans(signal) {
  /** @type {Map<string, Reference>} */
  const found = new Map();
  let pageToken = "";
  do {
    const page = await call("AccessService/ListReferences", { orphaned: true, pageToken, staleOk: true }, { signal });
    for (const reference of page.references) found.set(`${reference.type} ${reference.name}`, reference);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return (type, name) => found.get(`${type} ${name}`);
}

/** @type {(reference: { owner: string, suspended: boolean } | undefined) => import("../core/dom.js").Child} */
export const suspensionNotice = (reference) =>
  reference?.suspended &&
  notice(
    "bad",
    "Suspended, so it sends nothing",
    ["Its owner ", h("code", null, reference.owner), " was revoked, or has lost a permission that it needs."],
    ["Remedy: restore the permission, or run ", h("code", null, `wharf token adopt ${reference.owner}`), "."],
  );
