/**
 * Applies a task's `maxAttempts` to a package that has none of its own, such as a plain submit or a schedule's.
 *
 * The worker sends the limit with a failure, and the package takes it as its own. The check before an attempt is for
 * a package whose attempts have all ended without a report, as when their workers died.
 */

import type { Client } from "./client/client";
import { PermanentError } from "./errors";
import type { Delivery } from "./worker/delivery";

/** Replaces an inherited `maxAttempts` with the task's. Returns the limit to send with a failure. */
export function applyLimit(pkg: Delivery, limit: number | undefined): number | undefined {
  if (!limit || !pkg.message.inheritsMaxAttempts) return undefined;
  Object.assign(pkg, { maxAttempts: pkg.message.excusedAttempts + limit });
  return limit;
}

/** Also warns if the task's limit does not apply. */
export function mayRun(pkg: Delivery, limit: number | undefined, log: (text: string) => void): boolean {
  if (!limit) return true;
  const { excusedAttempts, inheritsMaxAttempts, steps } = pkg.message;
  const last = excusedAttempts + limit;
  if (!inheritsMaxAttempts) {
    if (pkg.attempt === last + 1 && last < pkg.maxAttempts) {
      log(`the maxAttempts of task ${pkg.kind} does not apply to package ${pkg.queue}/${pkg.id}: it has its own`);
    }
    return true;
  }
  // The clean-up of a graceful cancellation must run, and has its own deadline. A rollback needs its replay.
  return pkg.attempt <= last || steps.some(({ type }) => type === "CANCELLATION" || type === "ROLLBACK");
}

/** Repeats the last failure, which a delivery does not include. */
export async function failExhausted(client: Client, pkg: Delivery): Promise<never> {
  const failure = await client.get(pkg.queue, pkg.id, { withPayload: false }).then(
    ({ lastFailure }) => lastFailure,
    (error: Error) => ({ message: `a failure that this worker cannot read: ${error.message}`, code: undefined }),
  );
  const { message = "", code } = failure ?? {};
  const reason = `this delivery did not run, because task ${pkg.kind} has used its maxAttempts`;
  throw new PermanentError(`${reason}; the last attempt ended with: ${message}`, { code });
}
