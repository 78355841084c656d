/**
 * Applies a task's `maxAttempts` to a package that has none of its own, such as a plain submit or a schedule's.
 *
 * The worker checks before an attempt, because the previous one may have ended with its worker.
 */

import type { Client } from "./client/client";
import { PermanentError } from "./errors";
import type { Delivery } from "./worker/delivery";

/** Lowers the delivery's `maxAttempts` to the task's, and returns whether the attempt may run. */
export function applyLimit(pkg: Delivery, limit: number | undefined, log: (text: string) => void): boolean {
  if (!limit) return true;
  const { excusedAttempts, inheritsMaxAttempts, steps } = pkg.message;
  const last = excusedAttempts + limit;
  const warn = (reason: string) =>
    log(`the maxAttempts of task ${pkg.kind} does not apply to package ${pkg.queue}/${pkg.id}: ${reason}`);
  if (!inheritsMaxAttempts) {
    if (pkg.attempt === last + 1 && last < pkg.maxAttempts) warn("it has its own, or the cluster is older than 0.3");
    return true;
  }
  if (pkg.attempt === pkg.maxAttempts && pkg.maxAttempts < last) {
    warn("a worker cannot raise the queue's; submit the package with its own");
  }
  Object.assign(pkg, { maxAttempts: Math.min(pkg.maxAttempts, last) });
  // The clean-up of a graceful cancellation must run, and has its own deadline.
  return pkg.attempt <= last || steps.some(({ type }) => type === "CANCELLATION");
}

/** Repeats the last failure, which a delivery does not include. */
export async function failExhausted(client: Client, pkg: Delivery): Promise<never> {
  const failure = await client.get(pkg.queue, pkg.id, { withPayload: false }).then(
    ({ lastFailure }) => lastFailure,
    (error: Error) => ({ message: `cannot read its last failure: ${error.message}`, code: undefined }),
  );
  const { message = "", code } = failure ?? {};
  throw new PermanentError(`task ${pkg.kind} has used its maxAttempts: ${message}`, { code });
}
