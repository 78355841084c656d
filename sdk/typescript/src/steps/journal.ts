/** Writes the records of one delivery. Observations are queued until something depends on them. */

import type * as proto from "../generated/proto";
import { MAX_BATCH_ITEMS } from "../limits";
import type { Receipt, StepRecord } from "../session/protocol";
import type { History } from "./history";

export interface JournalOwner {
  /** Commits the records in one request. */
  record(...records: StepRecord[]): Promise<Receipt>;
}

export class Journal {
  /** True if a graceful cancellation is pending. */
  cancelling: boolean;
  /** True if the package has an undo, or is about to be rolled back. */
  mayRollBack: boolean;
  /** From the latest receipt. */
  inbox: proto.Inbox | undefined;
  /** True once a receipt has asked for a replay. */
  replayRequested = false;
  readonly #queued: StepRecord[] = [];
  readonly #deferred: StepRecord[] = [];
  #hasStoredUndo: boolean;
  #lastOrder: number;
  #flushes = 0;
  #lastFlush: Promise<void> | undefined;
  readonly #unacknowledged = new Set<(error: Error) => void>();
  #aborted: Error | undefined;

  constructor(
    private readonly owner: JournalOwner,
    private readonly history: History,
  ) {
    this.#lastOrder = history.lastOrder;
    this.cancelling = history.cancellation?.status === "PENDING";
    this.mayRollBack = this.#hasStoredUndo = [...history.steps.values()].some(({ undo }) => undo);
  }

  get hasQueued(): boolean {
    return this.#queued.length > 0;
  }

  /**
   * True if the cluster needs a record even if the run completes or continues. That leaves a dead child as it is,
   * unless the child is abandoned. And the cluster rolls a cancelled package back instead, in a replay that takes only
   * the recorded signals.
   */
  get mustPrecedeEnd(): boolean {
    return [...this.#deferred, ...this.#queued].some(
      ({ observation }) => observation?.abandoned || (this.mayRollBack && observation?.signal),
    );
  }

  get hasDeferred(): boolean {
    return this.mayRollBack && this.#deferred.length > 0;
  }

  /** True if the first undo is unsent. Until it is stored, the cluster can cancel the package without a rollback. */
  get hasFirstUndo(): boolean {
    return !this.#hasStoredUndo && this.hasDeferred;
  }

  /** True while records from the queue are in flight. */
  get flushing(): boolean {
    return this.#flushes > 0;
  }

  nextOrder(): number {
    return ++this.#lastOrder;
  }

  /** The replay of a rollback decides nothing, so its observations are dropped. */
  queue(records: readonly StepRecord[], order?: number): void {
    if (!this.history.rollback) for (const record of records) this.#queued.push({ ...record, order });
  }

  /** For records that only a rollback needs. They join the next commit once there may be one. */
  defer(records: readonly StepRecord[]): void {
    this.#deferred.push(...records);
  }

  /** Resolves once everything that was queued is committed. */
  flush(): Promise<void> {
    const deferred = this.mayRollBack ? this.#deferred.splice(0) : [];
    this.#hasStoredUndo ||= deferred.length > 0;
    return (this.#lastFlush = this.#flush([...deferred, ...this.#queued.splice(0)]));
  }

  /** Commits the record after everything that was queued. */
  write(record: StepRecord): Promise<void> {
    if (!this.hasQueued && !this.hasDeferred)
      return this.flushing ? this.#lastFlush!.then(() => this.#send([record])) : this.#send([record]);
    this.#queued.push(record);
    return this.flush();
  }

  /** Rejects the current and all later writes. */
  abort(reason: Error): void {
    this.#aborted = reason;
    for (const reject of this.#unacknowledged) reject(reason);
  }

  async #flush(records: StepRecord[]): Promise<void> {
    this.#flushes++;
    try {
      await this.#lastFlush;
      while (records.length > 0) await this.#send(records.splice(0, MAX_BATCH_ITEMS));
    } finally {
      this.#flushes--;
    }
  }

  #send(records: StepRecord[]): Promise<void> {
    return new Promise((resolve, reject) => {
      if (this.#aborted) throw this.#aborted;
      this.#unacknowledged.add(reject);
      this.owner.record(...records).then(({ cancelling, inbox, replay = false }) => {
        this.#unacknowledged.delete(reject);
        this.cancelling ||= cancelling;
        this.inbox = inbox;
        this.replayRequested ||= replay;
        resolve();
      }, reject);
    });
  }
}
