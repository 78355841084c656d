// Keeps data up to date by polling: one request at a time for each resource, and none while the tab is hidden.

import { ApiError, messageOf } from "./api.js";
import { redraw } from "./dom.js";

/** Polling intervals, in milliseconds. */
export const FAST = 2000;
export const SLOW = 10_000;

/**
 * @template T
 * @typedef {object} Options
 * @property {number | ((data: T | undefined) => number)} [every] Polling interval, which can depend on the latest
 *   response. Infinity loads once. Default: FAST.
 * @property {() => unknown} [key] Identifies the request. The resource loads again when this value changes.
 * @property {boolean} [optional] If true, the page counts as loaded without this resource.
 */

/** @template T */
export class Resource {
  /** @type {T | undefined} The latest response. It is kept after a temporary error. */
  data;
  /** @type {ApiError | undefined} */
  error;
  /** When `data` arrived. */
  time = 0;
  /** True until the request for the current key has ended. */
  isLoading = true;

  #load;
  #key;
  #abort = new AbortController();
  #timer = 0;

  /**
   * @param {(signal: AbortSignal) => Promise<T>} load
   * @param {Options<T>} [options]
   */
  constructor(load, options = {}) {
    this.#load = load;
    this.options = options;
    this.#key = options.key?.();
    void this.refresh();
  }

  /** Loads the data now, in place of any request in progress. */
  async refresh() {
    this.stop();
    const { signal } = (this.#abort = new AbortController());
    try {
      const data = await this.#load(signal);
      if (signal.aborted) return;
      [this.data, this.error, this.time] = [data, undefined, Date.now()];
    } catch (error) {
      if (signal.aborted) return;
      this.error = error instanceof ApiError ? error : new ApiError(500, "", messageOf(error));
      if (!this.error.isTemporary || this.isLoading) this.data = undefined;
    }
    this.isLoading = false;
    this.#schedule(signal);
    redraw();
  }

  /** Loads the data if the key has changed. */
  sync() {
    const key = this.options.key?.();
    if (key === this.#key) return;
    this.#key = key;
    this.isLoading = true;
    void this.refresh();
  }

  stop() {
    this.#abort.abort();
    clearTimeout(this.#timer);
  }

  /** @param {AbortSignal} signal */
  #schedule(signal) {
    const { every = FAST } = this.options;
    const interval = typeof every === "function" ? every(this.data) : every;
    const delay = this.error?.isTemporary ? Math.min(interval, SLOW) : interval;
    if (delay === Infinity) return;
    this.#timer = setTimeout(() => {
      if (document.hidden) document.addEventListener("visibilitychange", () => this.refresh(), { signal });
      else void this.refresh();
    }, delay);
  }
}

// The resources of the current page.
/** @type {Set<Pick<Resource<never>, "isLoading" | "refresh" | "sync" | "stop"> & { options: { optional?: boolean } }>} */
export const pageResources = new Set();

/**
 * Creates a resource that lives as long as the current page.
 * @template T
 * @param {(signal: AbortSignal) => Promise<T>} load
 * @param {Options<T>} [options]
 */
export function poll(load, options) {
  const resource = new Resource(load, options);
  pageResources.add(resource);
  return resource;
}

export function stopPageResources() {
  pageResources.forEach((resource) => resource.stop());
  pageResources.clear();
}
