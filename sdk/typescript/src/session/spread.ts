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

  /** It ends well within the session's grace period, and is 0 in a small fleet. */
  get windowMs(): number {
    const bySize = Math.max(this.#workers - LARGE_FLEET, 0) * MS_PER_WORKER;
    return Math.min(bySize, MAX_MS, this.sessionGraceMs * 0.6);
  }

  pause(): number {
    return Math.random() * this.windowMs;
  }
}
