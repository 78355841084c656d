/**
 * The pauses that this worker's handlers have asked for. The cluster does not take back prefetched packages. The worker
 * therefore starts nothing until it has the revision of a pause, and then releases the unstarted packages that the
 * pause covers, including those still in transit.
 */

import type { Delivery } from "../generated/proto";

const MAX_REMEMBERED = 1_000;

export class Pauses {
  /** Scopes, by the fence of the request. */
  readonly #pending = new Map<number, string>();
  readonly #revisions = new Map<string, number>();

  get pending(): boolean {
    return this.#pending.size > 0;
  }

  request(fence: number, { queue, group }: { queue: string; group: string }): void {
    this.#pending.set(fence, scope(queue, group));
  }

  answered(fence: number, revision: number): void {
    const key = this.#pending.get(fence)!;
    const earlier = this.#revisions.get(key) ?? 0;
    this.#pending.delete(fence);
    this.#revisions.delete(key);
    this.#revisions.set(key, Math.max(revision, earlier));
    if (this.#revisions.size > MAX_REMEMBERED) this.#revisions.delete(this.#revisions.keys().next().value!);
  }

  covers({ fence, package: pkg }: Delivery): boolean {
    if (this.#revisions.size === 0 || !pkg) return false;
    return [pkg.groupKey, ""].some((group) => fence < (this.#revisions.get(scope(pkg.queue, group)) ?? 0));
  }
}

/** The empty group stands for the whole queue. */
function scope(queue: string, group: string): string {
  return `${queue}\n${group}`;
}
