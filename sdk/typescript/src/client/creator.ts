/** Creates the missing queues of submits that have `createQueue` set. */

import { sleep } from "../clock";
import { isTransient, type WharfError } from "../errors";
import { canonicalName } from "../package";
import type { Nodes } from "../transport/nodes";
import { IDEMPOTENT, unary } from "../transport/unary";

const CREATE_TIMEOUT_MS = 5_000;
/** How long a refusal is remembered. It exceeds the longest pause between two attempts of a submit. */
const REFUSED_MS = 5_000;

export class QueueCreator {
  readonly #states = new Map<string, "creating" | "refused">();

  constructor(private readonly nodes: Nodes) {}

  /** Starts to create `queue` if `error` reports it missing. Returns true if the submit is worth retrying. */
  recover(queue: string, error: WharfError): boolean {
    if (error.reason !== "QUEUE_NOT_FOUND") return false;
    const name = canonicalName(queue);
    if (error.metadata.queue !== name) return false;
    if (!this.#states.has(name)) void this.#create(name);
    return this.#states.get(name) === "creating";
  }

  async #create(name: string): Promise<void> {
    this.#states.set(name, "creating");
    try {
      await unary(this.nodes, "QueueService/CreateQueue", { name }, IDEMPOTENT, { timeout: CREATE_TIMEOUT_MS });
    } catch (thrown) {
      const error = thrown as WharfError;
      if (!isTransient(error) && !["QUEUE_EXISTS", "SWEEP_UNDER_WAY"].includes(error.reason)) {
        this.#states.set(name, "refused");
        await sleep(REFUSED_MS);
      }
    }
    this.#states.delete(name);
  }
}
