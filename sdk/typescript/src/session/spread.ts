/** Keeps a large fleet of workers from reconnecting all at once. */

const LARGE_FLEET = 250;
const MS_PER_WORKER = 0.3;
const MAX_MS = 3_000;

export class Spread {
  sessionGraceMs = 0;
  #workers = 0;

  /** Records the size of the fleet. After a failover, it looks small until it has reconnected. */
  report(workers: number): void {
    this.#workers = Math.max(workers, (this.#workers * 15) / 16);
  }

  /** A random pause that ends well within the session's grace period. It is 0 in a small fleet. */
  pause(): number {
    const bySize = Math.max(this.#workers - LARGE_FLEET, 0) * MS_PER_WORKER;
    return Math.random() * Math.min(bySize, MAX_MS, this.sessionGraceMs * 0.6);
  }
}
