/**
 * The pauses that this worker's handlers have asked for. The cluster does not take back prefetched packages. The worker
 * therefore starts nothing until it has the revision of a pause, and then releases the unstarted packages that the
 * pause covers, including those still in transit.
 */

import type { Delivery } from "../generated/proto";
import type { Settlement, Suspension } from "../session/protocol";

const MAX_REMEMBERED = 1_000;

export class Pauses {
  /** By the fence of the request. */
  readonly #pending = new Map<number, { key: string; suspension: Suspension; followers: number[] }>();
  readonly #revisions = new Map<string, number>();

  get pending(): boolean {
    return this.#pending.size > 0;
  }

  /** Returns false if the package follows an equal request instead, because each request would extend the pause. */
  request(fence: number, suspension: Suspension): boolean {
    const key = scope(suspension.pauses!.queue, suspension.pauses!.group);
    for (const other of suspension.sharesPause ? this.#pending.values() : []) {
      if (other.key !== key || other.suspension.snooze !== suspension.snooze) continue;
      other.followers.push(fence);
      return false;
    }
    this.#pending.set(fence, { key, suspension, followers: [] });
    return true;
  }

  /** Returns the settlements of the followers. After a refusal, each makes its own request. */
  answered(fence: number, revision: number): [number, Settlement][] {
    const { key, suspension, followers } = this.#pending.get(fence)!;
    const earlier = this.#revisions.get(key) ?? 0;
    this.#pending.delete(fence);
    this.#revisions.delete(key);
    this.#revisions.set(key, Math.max(revision, earlier));
    if (this.#revisions.size > MAX_REMEMBERED) this.#revisions.delete(this.#revisions.keys().next().value!);
    return followers.map((one) => [one, revision ? { kind: "release" } : { ...suspension, sharesPause: false }]);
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
