/** Expresses a worker's queues and kinds in as few sessions as the protocol allows. */

import type { QueueKinds } from "../generated/proto";
import { MAX_SUBSCRIPTIONS } from "../limits";

/** What one session takes. A queue without kinds means all kinds. */
export type Subscription = QueueKinds[];

/** Splits a subscription only where it exceeds the limit of a session. */
export function splitBySize(subscription: Subscription): Subscription[] {
  const sessions: Subscription[] = [];
  let space = 0;
  for (const { queue, kinds: all } of subscription) {
    for (let start = 0; start < Math.max(1, all.length); start += MAX_SUBSCRIPTIONS) {
      const kinds = all.slice(start, start + MAX_SUBSCRIPTIONS);
      const pairs = Math.max(1, kinds.length);
      if (pairs > space) {
        sessions.push([]);
        space = MAX_SUBSCRIPTIONS;
      }
      sessions.at(-1)!.push({ queue, kinds });
      space -= pairs;
    }
  }
  return sessions;
}
