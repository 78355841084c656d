import { performance } from "../clock";

const FIRST_MS = 5;
const MAX_MS = 1_000;
/** Pauses stay short for as long as a failover can take. */
const QUICK_FOR_MS = 2_000;
const QUICK_MAX_MS = 40;

/** Jittered, growing pauses between the attempts of one operation. */
export class Backoff {
  #started: number | undefined;
  #step = FIRST_MS;

  /** Milliseconds since the first failure. */
  get elapsed(): number {
    return this.#started === undefined ? 0 : performance.now() - this.#started;
  }

  reset(): void {
    this.#started = undefined;
    this.#step = FIRST_MS;
  }

  /** The next pause, which is at least what the server requested. */
  next(requested = 0): number {
    this.#started ??= performance.now();
    const step = this.elapsed < QUICK_FOR_MS ? Math.min(this.#step, QUICK_MAX_MS) : this.#step;
    this.#step = Math.min(2 * this.#step, MAX_MS);
    return Math.max((step * (1 + Math.random())) / 2, requested);
  }
}
