import { clearTimeout, performance, setTimeout } from "../clock";
import type { Report } from "../session/protocol";

const WINDOW_MS = 250;
const REPORTS_PER_WINDOW = 100;
const MAX_MESSAGE_LENGTH = 200;

/**
 * Keeps a tight loop from flooding the connection thread with reports. That thread enforces the actual rate, because a
 * timer here does not fire while the handler blocks the event loop.
 */
export class ProgressThrottle {
  #windowEnd = 0;
  #count = 0;
  #latest: Report | undefined;
  #timer: NodeJS.Timeout | undefined;

  constructor(private readonly send: (report: Report) => void) {}

  report(fraction: number, message: string): void {
    this.#latest = {
      fraction: Math.min(Math.max(Number(fraction) || 0, 0), 1),
      message: String(message).slice(0, MAX_MESSAGE_LENGTH),
    };
    const now = performance.now();
    if (now >= this.#windowEnd) [this.#windowEnd, this.#count] = [now + WINDOW_MS, 0];
    if (++this.#count <= REPORTS_PER_WINDOW) this.flush();
    else this.#timer ??= setTimeout(() => this.flush(), WINDOW_MS);
  }

  flush(): void {
    clearTimeout(this.#timer);
    if (this.#latest) this.send(this.#latest);
    this.#latest = this.#timer = undefined;
  }
}
