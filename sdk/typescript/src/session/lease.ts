/** One held lease, and the requests that carry leases in batches. */

import { toBytes } from "../content";
import type { CompletionInit, RunReportInit, WorkRequestInit } from "../generated/proto";
import { BATCH_BYTES, MAX_BATCH_ITEMS } from "../limits";
import type { ProgressSender } from "./progress";
import type { Settlement } from "./protocol";

export type RequestKind = Exclude<Settlement["kind"], "suspend"> | "extend";

export interface Checkpoint {
  serial: number;
  data: Uint8Array;
}

export class Lease {
  /** The request that awaits its outcome. Outcomes do not name their request, so there is at most one. */
  outstanding: RequestKind | undefined;
  /** The streams that have broken while its completion awaited an outcome. */
  breaks = 0;
  settlement: Settlement | undefined;
  /** It stays if the settlement is rejected and replaced by a failure. */
  report: RunReportInit | undefined;
  /** The newest checkpoint that is not yet committed, and the one that the outstanding extension carries. */
  checkpoint: Checkpoint | undefined;
  sentCheckpoint: Checkpoint | undefined;
  /** The unary call that carries a large completion or a suspension. */
  upload: AbortController | undefined;
  /** The call of a pause. It starts at once, and outlives the lease, because the worker waits for its revision. */
  pause: Promise<number> | undefined;
  progress: ProgressSender | undefined;
  /** Its task's limit, if the package has none of its own. It is sent with any failure. */
  maxAttempts: number | undefined;
  resendAt = 0;
  /** The cluster has refused its completion for lack of capacity. */
  refused = false;
  /** Since when the package has waited for a slot while the cluster treats it as running. */
  waitingSince: number | undefined;

  constructor(
    readonly queue: string,
    readonly id: string,
    readonly fence: number,
    readonly ticket: number,
    /** Milliseconds between extensions. */
    readonly interval: number,
    public extendAt: number,
  ) {}

  /** True while the cluster may already have ended the lease for a suspension. */
  get suspending(): boolean {
    return this.upload !== undefined && this.settlement?.kind === "suspend";
  }

  /** Roughly the encoded size of a request for this lease. */
  size(kind: RequestKind): number {
    const { settlement } = this;
    const key = this.queue.length + this.id.length;
    if (kind === "extend") return key + (this.sentCheckpoint?.data.length ?? 0);
    const base = key + (this.report?.log?.length ?? 0);
    if (settlement?.kind === "fail") return base + (settlement.failure.message?.length ?? 0);
    if (settlement?.kind !== "done") return key;
    return (settlement.children ?? []).reduce((sum, child) => sum + child.length, base + settlement.result.data.length);
  }

  completion(): CompletionInit {
    const { queue, id, fence, report } = this;
    const { result, children } = this.settlement as Extract<Settlement, { kind: "done" }>;
    return { queue, id, fence, result: toBytes(result.data), resultContentType: result.contentType, children, report };
  }
}

/** Splits the leases into requests within the limits of a message. */
export function* batches(kind: RequestKind, leases: Lease[]): Generator<WorkRequestInit> {
  let batch: Lease[] = [];
  let bytes = 0;
  let children = 0;
  for (const lease of leases) {
    const own = kind === "done" && lease.settlement?.kind === "done" ? (lease.settlement.children?.length ?? 0) : 0;
    if (batch.length === MAX_BATCH_ITEMS || bytes >= BATCH_BYTES || children + own > MAX_BATCH_ITEMS) {
      yield request(kind, batch);
      [batch, bytes, children] = [[], 0, 0];
    }
    batch.push(lease);
    bytes += lease.size(kind);
    children += own;
  }
  if (batch.length > 0) yield request(kind, batch);
}

export function held({ queue, id, fence }: Lease): { queue: string; id: string; fence: number } {
  return { queue, id, fence };
}

function request(kind: RequestKind, leases: Lease[]): WorkRequestInit {
  switch (kind) {
    case "done":
      return { done: { completions: leases.map((lease) => lease.completion()) } };
    case "fail": {
      const failure = ({ settlement }: Lease): object => (settlement?.kind === "fail" ? settlement.failure : {});
      return { fail: { failed: leases.map((lease) => ({ ...held(lease), ...failure(lease), report: lease.report })) } };
    }
    case "release":
      return { release: { held: leases.map(held) } };
    case "extend":
      return {
        extend: { extensions: leases.map((lease) => ({ ...held(lease), checkpoint: lease.sentCheckpoint?.data })) },
      };
  }
}
