/** Expresses a worker's queues and kinds in as few sessions as the protocol allows. */

import type { HelloInit, QueueKinds } from "../generated/proto";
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

/** Groups the queues that have the same kinds. A cluster without `Hello.subscriptions` needs a session for each group. */
export function splitByKinds(subscription: Subscription): Subscription[] {
  const groups = new Map<string, Subscription>();
  for (const entry of subscription) {
    const key = JSON.stringify(entry.kinds);
    groups.set(key, [...(groups.get(key) ?? []), entry]);
  }
  return [...groups.values()];
}

/** Prefers the form that every server version accepts. */
export function helloFields(subscription: Subscription): HelloInit {
  if (splitByKinds(subscription).length > 1) return { subscriptions: subscription };
  return { queues: subscription.map(({ queue }) => queue), kinds: subscription[0]?.kinds };
}
