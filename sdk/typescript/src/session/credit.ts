import { MAX_CREDIT } from "../limits";

/** A session prefetches what the worker finishes in this time plus two round trips, so urgent packages wait little. */
const PREFETCH_MS = 100;
const MAX_PREFETCH_MS = 2_000;
const MAX_GROWTH = 4;

/** How many packages a session asks to hold. Unless it is fixed, it follows the speed of the handlers. */
export class Credit {
  value: number;
  #busyMs = 0;
  #packages = 0;
  #measured = false;
  #isStalled = false;
  /** The time from a settlement to its outcome. It rises slowly and falls at once. */
  #roundTripMs = 0;
  #timed: { fence: number; since: number } | undefined;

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
    this.#isStalled = false;
    this.#measured = true;
  }

  settling(fence: number, now: number): void {
    // A lease that is lost or suspended gets no outcome.
    if (!this.#timed || now - this.#timed.since > MAX_PREFETCH_MS) this.#timed = { fence, since: now };
  }

  answered(fence: number, now: number): void {
    if (this.#timed?.fence !== fence) return;
    const took = now - this.#timed.since;
    this.#roundTripMs = this.#roundTripMs ? Math.min(took, (3 * this.#roundTripMs + took) / 4) : took;
    this.#timed = undefined;
  }

  /** No handler has finished for this long, so the average no longer applies. This can only lower the credit. */
  stalled(ms: number): void {
    this.#isStalled = true;
    this.#busyMs = ms * this.concurrency;
    this.#packages = 1;
    this.#measured = true;
  }

  /** Updates `value` and returns true if the change is worth a Raft log entry. */
  adjust(): boolean {
    if (this.fixed !== undefined || !this.#measured) return false;
    this.#measured = false;
    const perMs = (this.concurrency * this.#packages) / this.#busyMs;
    const prefetch = Math.floor(perMs * Math.min(PREFETCH_MS + 2 * this.#roundTripMs, MAX_PREFETCH_MS));
    const growth = this.#isStalled ? 1 : MAX_GROWTH;
    const aim = Math.min(this.concurrency + Math.max(1, prefetch), growth * this.value, MAX_CREDIT);
    const close = this.value / 2 < aim && aim < Math.min(2 * this.value, MAX_CREDIT);
    const starves = this.value < Math.min(aim, this.concurrency + perMs * this.#roundTripMs);
    if ((close && !starves) || aim === this.value) return false;
    this.value = aim;
    return true;
  }
}
