/** What durable steps throw into a handler. */

import { PermanentError } from "../errors";

/** Unwinds a handler whose package is being suspended. Catching it does not prevent the suspension. */
export class Suspended extends Error {
  override name = "Suspended";

  constructor() {
    super("the package is being suspended, and its handler will run again from the top");
  }
}

/** The signal did not arrive within the `timeout` of `waitSignal`. */
export class SignalTimeoutError extends PermanentError {
  override name = "SignalTimeoutError";

  constructor(readonly signal: string) {
    super(`the signal \`${signal}\` did not arrive in time`, { code: "SIGNAL_TIMEOUT" });
  }
}

/** An awaited child ended without being completed. */
export class ChildFailedError extends PermanentError {
  override name = "ChildFailedError";

  constructor(
    readonly queue: string,
    readonly id: string,
    message: string,
  ) {
    super(`child ${queue}/${id} failed: ${message}`, { code: "CHILD_FAILED" });
  }
}
