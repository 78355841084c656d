/**
 * Limits a stream's unanswered results to what the link carries within the horizon, a sixth of the shortest lease.
 * An extension cannot overtake them, so the others wait in the session, where their leases can still be extended.
 */

import { SLOW_LINK_BYTES_PER_MS } from "../limits";
import type { Lease } from "./lease";

/** The window grows only if this covers two round trips. */
const MIN_HORIZON_MS = 1_000;
/** Pings and unary calls wait behind the results too. */
const MAX_HORIZON_MS = 3_000;

export class Window {
  /** Sizes by fence. */
  readonly #sent = new Map<number, number>();
  #bytes = 0;
  readonly #waiting = new Set<Lease>();
  /** A result of this pass did not fit, and later ones must not overtake it. */
  #full = false;
  /** Bytes per millisecond in the previous measurement. */
  #rate = 0;
  /** Bytes answered in this one, and its length without the time in which nothing was unanswered. */
  #carried = 0;
  #busyMs = 0;
  #since = 0;

  constructor(public horizonMs = MAX_HORIZON_MS) {}

  get backlogged(): boolean {
    return this.#waiting.size > 0;
  }

  /** True if a result could take longer to arrive than the second that a `Recall` allows. */
  get mayBeLate(): boolean {
    return this.backlogged || this.#bytes > SLOW_LINK_BYTES_PER_MS * 1_000;
  }

  cover(leaseMs: number): void {
    this.horizonMs = Math.min(this.horizonMs, Math.max(leaseMs / 6, MIN_HORIZON_MS));
  }

  /** Starts a pass over the leases, and offers the waiting ones, oldest first, until one does not fit. */
  reopen(offer: (lease: Lease) => void): void {
    if (this.#busyMs > this.horizonMs) [this.#rate, this.#carried, this.#busyMs] = [this.#carried / this.#busyMs, 0, 0];
    this.#full = false;
    for (const lease of this.#waiting) if (!this.#full) offer(lease);
  }

  /** Counts a result as sent, or makes it wait. An empty window admits any size. */
  admit(lease: Lease, size: number, now: number): boolean {
    const limit = Math.max(this.#carried, Math.max(this.#rate, SLOW_LINK_BYTES_PER_MS) * this.horizonMs);
    if (this.#sent.size === 0) this.#since = now;
    else if (this.#full || this.#bytes + size > limit) {
      this.#full = true;
      this.#waiting.add(lease);
      return false;
    }
    this.#waiting.delete(lease);
    this.#sent.set(lease.fence, size);
    this.#bytes += size;
    return true;
  }

  answered(fence: number, now: number): void {
    const size = this.#sent.get(fence);
    if (size === undefined) return;
    this.#sent.delete(fence);
    this.#bytes -= size;
    this.#carried += size;
    this.#busyMs += now - this.#since;
    this.#since = now;
  }

  /** A result that was sent still occupies the link until its outcome arrives. */
  forget(lease: Lease): void {
    this.#waiting.delete(lease);
  }
}
