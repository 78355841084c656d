import type * as proto from "../generated/proto";
import { toInputs, type Input } from "../input";
import { PayloadReader, toBatchCounts, type BatchCounts, type PackageOptions } from "../package";

/** What a delivery needs from the attempt that runs it. */
export interface DeliveryOwner {
  readonly signal: AbortSignal;
  isCancelled(): boolean;
  saveCheckpoint(value: unknown): Promise<void>;
  addChild(queue: string, payload: unknown, options: PackageOptions | undefined): void;
}

/** A package that is leased to a handler. */
export class Delivery extends PayloadReader {
  readonly queue: string;
  readonly id: string;
  readonly kind: string;
  override readonly payload: Buffer;
  override readonly contentType: string;
  readonly labels: Record<string, string>;
  readonly priority: number;
  /** Group of the package, or an empty string. */
  readonly group: string;
  /** Unique key of the package, or an empty string. */
  readonly uniqueKey: string;
  /** Name of the batch that the package belongs to, or an empty string. */
  readonly batch: string;
  /** The results of the packages in its `after` list, in the same order. */
  readonly inputs: readonly Input[];
  /** Attempt number, starting at 1. */
  readonly attempt: number;
  readonly maxAttempts: number;
  /** Fencing token. A later lease of this package has a higher one, so other systems can reject stale writes. */
  readonly fence: number;
  /** The last checkpoint that an earlier lease saved. */
  readonly checkpoint: Buffer | undefined;
  readonly createTime: Date | undefined;
  readonly lastFailure: proto.Failure | undefined;
  readonly #owner: DeliveryOwner;

  /** @internal */
  constructor(pkg: proto.Package, { attempt, fence, checkpoint }: proto.Delivery, owner: DeliveryOwner) {
    super();
    this.queue = pkg.queue;
    this.id = pkg.id;
    this.kind = pkg.kind;
    this.payload = pkg.payload;
    this.contentType = pkg.contentType;
    this.labels = pkg.labels;
    this.priority = pkg.priority;
    this.group = pkg.groupKey;
    this.uniqueKey = pkg.uniqueKey;
    this.batch = pkg.batch;
    this.inputs = toInputs(pkg);
    this.attempt = attempt;
    this.maxAttempts = pkg.maxAttempts;
    this.fence = fence;
    this.checkpoint = checkpoint.length > 0 ? checkpoint : undefined;
    this.createTime = pkg.createTime;
    this.lastFailure = pkg.lastFailure;
    this.#owner = owner;
  }

  /** Set if the package is the callback of a batch. */
  get batchCounts(): BatchCounts | undefined {
    return toBatchCounts(this.labels);
  }

  /** Aborts when the package is cancelled, the lease is lost, the handler times out, or the worker stops at once. */
  get signal(): AbortSignal {
    return this.#owner.signal;
  }

  /** Like `signal.aborted`, but it also notices a cancellation or lost lease while the event loop is blocked. */
  get cancelled(): boolean {
    return this.#owner.isCancelled();
  }

  /**
   * Stores progress for later attempts: up to 64 KiB of bytes, text or JSON. Resolves once it is committed. It is
   * sent at once, so code that blocks the event loop can call it without waiting.
   */
  saveCheckpoint(value: unknown): Promise<void> {
    return this.#owner.saveCheckpoint(value);
  }

  /**
   * Adds a package that is submitted atomically with the completion, and not at all if the attempt fails. It joins
   * this package's batch unless it is `detached`.
   */
  addChild(queue: string, payload?: unknown, options?: PackageOptions): void {
    this.#owner.addChild(queue, payload, options);
  }
}
