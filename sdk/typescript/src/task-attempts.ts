/**
 * Applies a task's `maxAttempts` to the packages of a schedule that sets none.
 *
 * A delivery does not say whether its limit is the submitter's or the queue's, so the worker reads the schedule. It
 * does that before an attempt, because the previous one may have ended with its worker.
 */

import type { Client } from "./client/client";
import { isTransient, PermanentError, WharfError } from "./errors";
import type { Delivery } from "./worker/delivery";

const SCHEDULE_LABEL = "wharf.schedule";

export function exceedsLimit(pkg: Delivery, limit: number | undefined): boolean {
  return limit != null && pkg.attempt > limit && SCHEDULE_LABEL in pkg.labels;
}

/** Makes the last failure permanent, unless the schedule has its own limit. */
export async function enforceLimit(client: Client, pkg: Delivery, warn: (text: string) => void): Promise<void> {
  const schedule = pkg.labels[SCHEDULE_LABEL]!;
  try {
    if ((await client.getSchedule(schedule)).package?.maxAttempts) return;
    const { message = "", code } = (await client.get(pkg.queue, pkg.id, { withPayload: false })).lastFailure ?? {};
    throw new PermanentError(`task ${pkg.kind} has used its maxAttempts: ${message}`, { code });
  } catch (error) {
    if (!(error instanceof WharfError) || isTransient(error)) throw error;
    warn(`cannot apply the maxAttempts of task ${pkg.kind} to schedule ${schedule}: ${error.message}`);
  }
}
