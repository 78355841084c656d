// Hash URLs, which work under any path of a reverse proxy. Filters, sorting and paging are in the hash's query string.

import { redraw } from "./dom.js";

/** @typedef {Record<string, string | number | undefined>} Query */

/** The current path and query parameters. */
export function route() {
  const [path, ...query] = location.hash.slice(1).split("?");
  return { path: path || "/", query: new URLSearchParams(query.join("?")) };
}

/**
 * The value of a query parameter, or an empty string.
 * @param {string} name
 */
export function param(name) {
  return route().query.get(name) ?? "";
}

/**
 * @param {string} path
 * @param {Query} [query] Empty values are left out.
 */
export function href(path, query = {}) {
  const entries = Object.entries(query).flatMap(([name, value]) => (value ? [[name, String(value)]] : []));
  return entries.length > 0 ? `#${path}?${new URLSearchParams(entries)}` : `#${path}`;
}

/**
 * The current URL with some parameters changed.
 * @param {Query} changes
 */
export function hrefWith(changes) {
  const { path, query } = route();
  return href(path, { ...Object.fromEntries(query), ...changes });
}

/**
 * Changes parameters without adding an entry to the browser's history.
 * @param {Query} changes
 */
export function setParams(changes) {
  history.replaceState(null, "", hrefWith(changes));
  redraw();
}

/** @type {(queue: string, query?: Query) => string} */
export const queueHref = (queue, query) => href(`/queues/${encodeURIComponent(queue)}`, query);

/** @type {(queue: string, id: string, query?: Query) => string} */
export const packageHref = (queue, id, query) =>
  href(`/queues/${encodeURIComponent(queue)}/packages/${encodeURIComponent(id)}`, query);

/** @type {(queue: string, query?: Query) => string} */
export const historyHref = (queue, query) => href(`/history/${encodeURIComponent(queue)}`, query);

/** @type {(session: string) => string} */
export const workerHref = (session) => href(`/workers/${encodeURIComponent(session)}`);

/** @type {(name: string) => string} */
export const scheduleHref = (name) => href(`/schedules/${encodeURIComponent(name)}`);

/** @type {(name: string) => string} */
export const batchHref = (name) => href(`/batches/${encodeURIComponent(name)}`);

/**
 * Decodes a path segment. One that was typed with a bare `%` is taken literally.
 * @param {string} segment
 */
export function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}
