/** The table of handlers, and the sessions that it needs. */

import { clientError } from "../errors";
import { MAX_SUBSCRIPTIONS } from "../limits";
import { canonicalName } from "../package";
import type { Subscription } from "../session/protocol";
import type { Delivery } from "./delivery";

/** Its return value, or the value of its promise, completes the package. An exception fails the attempt. */
export type Handler = (delivery: Delivery) => unknown;

export interface HandlerOptions {
  /** Handle only this kind. A handler without a kind gets the packages that no other handler of the queue matches. */
  kind?: string;
  /** Fail the attempt and abort its signal after this many milliseconds. It cannot interrupt synchronous code. */
  timeout?: number;
}

export interface Registration extends HandlerOptions {
  handler: Handler;
}

export class Handlers {
  readonly #byQueue = new Map<string, Map<string | undefined, Registration>>();

  add(queue: string, registration: Registration): void {
    const name = canonicalName(queue);
    const { kind } = registration;
    const byKind = this.#byQueue.get(name) ?? new Map<string | undefined, Registration>();
    if (byKind.has(kind))
      throw clientError(`queue ${name} already has a handler${kind ? ` for the kind ${kind}` : ""}`);
    this.#byQueue.set(name, byKind.set(kind, registration));
  }

  find(queue: string, kind: string): Registration | undefined {
    const byKind = this.#byQueue.get(queue);
    return byKind?.get(kind) ?? byKind?.get(undefined);
  }

  /** A session has one list of kinds for all of its queues, so only queues with the same kinds can share one. */
  subscriptions(): Subscription[] {
    const groups = new Map<string, Subscription>();
    for (const [queue, byKind] of this.#byQueue) {
      const all = byKind.has(undefined) ? [] : ([...byKind.keys()] as string[]).sort();
      for (const kinds of all.length > 0 ? chunks(all, MAX_SUBSCRIPTIONS) : [all]) {
        const key = JSON.stringify(kinds);
        groups.set(key, { queues: [...(groups.get(key)?.queues ?? []), queue], kinds });
      }
    }
    return [...groups.values()].flatMap(({ queues, kinds }) =>
      chunks(queues, Math.floor(MAX_SUBSCRIPTIONS / Math.max(1, kinds.length))).map((part) => ({
        queues: part,
        kinds,
      })),
    );
  }
}

function chunks<T>(items: T[], size: number): T[][] {
  return Array.from({ length: Math.ceil(items.length / size) }, (_, index) =>
    items.slice(index * size, (index + 1) * size),
  );
}
