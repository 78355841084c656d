/** The table of handlers. */

import { clientError } from "../errors";
import { canonicalName } from "../package";
import type { Subscription } from "../session/subscriptions";
import type { Delivery } from "./delivery";
import type { Retry } from "./retry";

/** Its return value, or the value of its promise, completes the package. An exception fails the attempt. */
export type Handler = (delivery: Delivery) => unknown;

/**
 * Wraps each attempt. `next` runs the handler. What the middleware returns or throws is the attempt's outcome.
 * If the handler suspends its package, `next` resolves to `undefined`, and `delivery.suspended` is true.
 *
 * @example
 * const tenant: HandlerMiddleware = (pkg, next) => storage.run(pkg.labels.tenant, next);
 */
export type HandlerMiddleware = (delivery: Delivery, next: () => Promise<unknown>) => unknown;

export interface HandlerOptions {
  /** Handle only this kind. A handler without a kind gets the packages that no other handler of the queue matches. */
  kind?: string;
  /** Fail the attempt and abort its signal after this many milliseconds. It cannot interrupt synchronous code. */
  timeout?: number;
}

export interface Registration extends HandlerOptions {
  handler: Handler;
  /** A task declares its result. A plain handler, such as `(pkg) => seen.add(pkg.id)`, can return one by accident. */
  isTask: boolean;
  retry?: Retry;
}

export class Handlers {
  readonly #byQueue = new Map<string, Map<string | undefined, Registration>>();

  constructor(private readonly middleware: readonly HandlerMiddleware[]) {}

  add(queue: string, registration: Registration): void {
    const name = canonicalName(queue);
    const { kind } = registration;
    const byKind = this.#byQueue.get(name) ?? new Map<string | undefined, Registration>();
    if (byKind.has(kind))
      throw clientError(`queue ${name} already has a handler${kind ? ` for the kind ${kind}` : ""}`);
    const handler = this.middleware.reduceRight<Handler>(
      (inner, layer) => (delivery) => layer(delivery, () => next(inner, delivery)),
      registration.handler,
    );
    this.#byQueue.set(name, byKind.set(kind, { ...registration, handler }));
  }

  find(queue: string, kind: string): Registration | undefined {
    const byKind = this.#byQueue.get(queue);
    return byKind?.get(kind) ?? byKind?.get(undefined);
  }

  subscription(): Subscription {
    return [...this.#byQueue].map(([queue, byKind]) => ({
      queue,
      kinds: byKind.has(undefined) ? [] : ([...byKind.keys()] as string[]).sort(),
    }));
  }
}

async function next(inner: Handler, delivery: Delivery): Promise<unknown> {
  try {
    return await inner(delivery);
  } catch (error) {
    if (!delivery.suspendsDespite(error)) throw error;
    return undefined;
  }
}
