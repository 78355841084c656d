import { clearTimeout, nextTurn, setTimeout } from "../clock";

/** Counts a handler's running operations, and finds the moment at which none of its branches starts another. */
export class Activity {
  #running = 0;
  #ends = 0;
  readonly #waiters = new Set<() => void>();

  get busy(): boolean {
    return this.#running > 0;
  }

  async track<T>(operation: () => Promise<T>): Promise<T> {
    this.#running++;
    try {
      return await operation();
    } finally {
      this.#running--;
      this.#ends++;
      void this.#check();
    }
  }

  /** Resolves once nothing has run for a turn of the event loop, or after `limit` milliseconds. */
  idle(limit?: number): Promise<void> {
    return new Promise((resolve) => {
      const wake = (): void => {
        clearTimeout(timer);
        this.#waiters.delete(wake);
        resolve();
      };
      const timer = limit === undefined ? undefined : setTimeout(wake, limit);
      this.#waiters.add(wake);
      void this.#check();
    });
  }

  /** Ends the current calls of `idle`. */
  wake(): void {
    for (const wake of this.#waiters) wake();
  }

  async #check(): Promise<void> {
    if (this.busy || this.#waiters.size === 0) return;
    const ends = this.#ends;
    await nextTurn();
    if (!this.busy && ends === this.#ends) this.wake();
  }
}
