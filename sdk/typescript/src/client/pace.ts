/** Slows a bulk submit down to a quota's submit rate, without delaying the client's other submits. */

import { clearTimeout, setTimeout } from "../clock";
import type { WharfError } from "../errors";
import { MAX_TIMER_MS } from "../limits";
import { retryMargin } from "../transport/retry";

/** True if a submit rate has caused the error, and allows another attempt within the timeout. */
export function canWait({ reason, metadata, retryAfter = Infinity }: WharfError, timeout: number): boolean {
  if (reason !== "QUOTA_EXCEEDED" || metadata.unit !== "rate") return false;
  return retryAfter < Math.min(timeout - retryMargin(timeout, 0), MAX_TIMER_MS);
}

/** After its first refusal, a call has only one batch in flight, or a later one could overtake it. */
export class Pace {
  /** The call's packages in unanswered requests. */
  inFlight = 0;
  /** Set until one of the call's packages is accepted again. */
  refusal: WharfError | undefined;
  #limited = false;
  #pause: NodeJS.Timeout | undefined;

  get isWaiting(): boolean {
    return this.#pause !== undefined || (this.#limited && this.inFlight > 0);
  }

  wait(refusal: WharfError, resume: () => void): void {
    this.refusal = refusal;
    this.#limited = true;
    clearTimeout(this.#pause);
    this.#pause = setTimeout(() => {
      this.#pause = undefined;
      resume();
    }, refusal.retryAfter).unref();
  }
}
