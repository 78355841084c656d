/** Steps that have their own attempts. */

import { PermanentError } from "../errors";
import { checkFields } from "../wire/fields";
import { MAX_RETRY_DELAY_MS, retryDelayOf } from "../worker/settlement";

const OPTIONS = new Set(["maxAttempts", "backoff", "maxBackoff"]);

export interface RetryingOptions {
  /** How often the function runs at most. Default: 3. */
  maxAttempts?: number;
  /** Milliseconds before the second attempt. The delay doubles after each failure. Default: 1,000. */
  backoff?: number;
  /** The longest delay. Default: 60,000. */
  maxBackoff?: number;
}

export type RetryPolicy = Required<RetryingOptions>;

export function toPolicy(options: RetryingOptions): RetryPolicy {
  if (typeof options !== "object") throw new TypeError("use retrying({ maxAttempts })");
  checkFields(options, OPTIONS);
  const { maxAttempts = 3, backoff = 1_000, maxBackoff = 60_000 } = options;
  if (!(Number.isInteger(maxAttempts) || maxAttempts === Infinity) || maxAttempts < 1) {
    throw new RangeError(`maxAttempts must be an integer of 1 or more, not ${maxAttempts}`);
  }
  for (const [name, delay] of Object.entries({ backoff, maxBackoff })) {
    if (typeof delay === "number" && delay >= 0) continue;
    throw new RangeError(`${name} must be 0 or more milliseconds, not ${delay}`);
  }
  return { maxAttempts, backoff, maxBackoff };
}

/** The delay after the failure of attempt number `attempts`, unless that was the last. */
export function backoffAfter(policy: RetryPolicy, attempts: number, error: unknown): number | undefined {
  if (attempts >= policy.maxAttempts || error instanceof PermanentError) return undefined;
  const doubled = policy.backoff && policy.backoff * 2 ** (attempts - 1);
  return retryDelayOf(error) ?? Math.min(doubled, policy.maxBackoff, MAX_RETRY_DELAY_MS);
}
