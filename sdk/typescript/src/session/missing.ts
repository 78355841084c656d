/** A `Hello` must name only queues that exist. This leaves the others out, and polls until they are created. */

import { randomUUID } from "node:crypto";
import { sleep } from "../clock";
import { isTransient, type WharfError } from "../errors";
import { Backoff } from "../transport/backoff";
import { IDEMPOTENT, unary } from "../transport/unary";
import type { SessionContext } from "./session";

const CALL = { timeout: 5_000 };
/** A deleted queue may never return, so its polling slows down to this interval. */
const SLOWEST_POLL_MS = 10_000;
const WARN_EVERY_MS = 30_000;

export class MissingQueues {
  readonly #missing = new Set<string>();
  readonly #everFound = new Set<string>();
  /** Kept until a `Hello` succeeds, because a queue that is being deleted can still pass the check. */
  readonly #waits = new Map<string, { backoff: Backoff; warnAt: number }>();

  constructor(private readonly context: Pick<SessionContext, "nodes" | "settings" | "notify" | "fail" | "changed">) {}

  has(queue: string): boolean {
    return this.#missing.has(queue);
  }

  wasDeleted(queue: string): boolean {
    return this.#missing.has(queue) && this.#everFound.has(queue);
  }

  /** The cluster has accepted a `Hello` with this queue. */
  found(queue: string): void {
    this.#everFound.add(queue);
    this.#waits.delete(queue);
  }

  add(queue: string, error: WharfError): void {
    if (this.#missing.has(queue)) return;
    this.#missing.add(queue);
    void this.#poll(queue, error);
  }

  async #poll(queue: string, error: WharfError): Promise<void> {
    const { connectTimeout, taskQueues } = this.context.settings;
    const deleted = this.#everFound.has(queue);
    const wait = this.#waits.get(queue) ?? { backoff: new Backoff(), warnAt: 0 };
    const { backoff } = wait;
    this.#waits.set(queue, wait);
    let creating = !deleted && taskQueues.includes(queue);
    do {
      await sleep(backoff.next(deleted ? Math.min(backoff.elapsed / 10, SLOWEST_POLL_MS) : 0));
      if (creating) {
        const failure = await errorOf(
          unary(this.context.nodes, "QueueService/CreateQueue", { name: queue }, IDEMPOTENT, CALL),
        );
        if (!failure || failure.reason === "QUEUE_EXISTS") break;
        creating = isTransient(failure) || failure.code === "ABORTED";
        if (!creating) this.#warn(`cannot create queue ${queue}: ${failure.message}`);
      }
      if (!deleted && backoff.elapsed >= connectTimeout) return this.context.fail(error);
      if (backoff.elapsed >= wait.warnAt) {
        wait.warnAt = deleted ? Infinity : backoff.elapsed + WARN_EVERY_MS;
        this.#warn(`waiting for the queue to be created: ${deleted ? `queue ${queue} was deleted` : error.message}`);
      }
    } while (!(await this.#mayExist(queue)));
    this.#missing.delete(queue);
    this.context.changed();
  }

  /** Extends a lease that does not exist. Unlike `GetQueue`, this needs only the permission `work`. */
  async #mayExist(queue: string): Promise<boolean> {
    const extension = { queue, id: randomUUID(), fence: 1 };
    const error = await errorOf(
      unary(this.context.nodes, "WorkerService/ExtendPackage", { extension }, IDEMPOTENT, CALL),
    );
    return !error || (error.reason !== "QUEUE_NOT_FOUND" && !isTransient(error));
  }

  #warn(message: string): void {
    this.context.notify({ type: "log", level: "warn", message });
  }
}

function errorOf(call: Promise<unknown>): Promise<WharfError | undefined> {
  return call.then(
    () => undefined,
    (error: WharfError) => error,
  );
}
