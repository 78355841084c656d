import { MAX_CREDIT } from "../limits";

/** A session prefetches what the worker finishes in this time, which bounds how long an urgent package waits. */
const PREFETCH_MS = 100;
const MAX_GROWTH = 4;

/** How many packages a session asks to hold. Unless it is fixed, it follows the speed of the handlers. */
export class Credit {
  value: number;
  #busyMs = 0;
  #packages = 0;
  #measured = false;

  constructor(
    private readonly concurrency: number,
    private readonly fixed: number | undefined,
  ) {
    this.value = fixed ?? Math.min(concurrency + 1, MAX_CREDIT);
  }

  /** Adds a handler's duration to the moving average. */
  record(busyMs: number): void {
    // Weights decay with handler time rather than per package, so one pause among fast packages changes little.
    const decay = Math.exp(-busyMs / (PREFETCH_MS * this.concurrency));
    this.#busyMs = this.#busyMs * decay + busyMs;
    this.#packages = this.#packages * decay + 1;
    this.#measured = true;
  }

  /** No handler has finished for this long, so the average no longer applies. */
  stalled(ms: number): void {
    this.#busyMs = ms * this.concurrency;
    this.#packages = 1;
    this.#measured = true;
  }

  /** Updates `value` and returns true if the change is worth a Raft log entry. */
  adjust(): boolean {
    if (this.fixed !== undefined || !this.#measured) return false;
    this.#measured = false;
    const prefetch = Math.floor((this.concurrency * PREFETCH_MS * this.#packages) / this.#busyMs);
    const aim = Math.min(this.concurrency + Math.max(1, prefetch), MAX_GROWTH * this.value, MAX_CREDIT);
    const close = this.value / 2 < aim && aim < Math.min(2 * this.value, MAX_CREDIT);
    if (close || aim === this.value) return false;
    this.value = aim;
    return true;
  }
}
