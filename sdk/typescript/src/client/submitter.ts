/**
 * Batches concurrent submits and pipelines the batches over one `SubmitStream`, which is open only while it is in use.
 * After a failure, the unconfirmed packages are sent again in their original order, with the same ids.
 */

import { clientError, deadlineError, isTransient, withId, withOutcome, type WharfError } from "../errors";
import type { SubmitResult, SubmitStreamResponse } from "../generated/proto";
import { BATCH_BYTES, MAX_BATCH_ITEMS, TICK_MS } from "../limits";
import type { Call, Connection } from "../transport/connection";
import type { Nodes } from "../transport/nodes";
import { Retry } from "../transport/retry";
import { encodeRequest } from "../transport/unary";
import { itemError } from "../wire/status";

const BATCHES_IN_FLIGHT = 8;

export interface Submission {
  readonly id: string;
  /** An encoded `NewPackage`. */
  readonly bytes: Buffer;
  readonly timeout: number;
  /** Called once, unless the submission is withdrawn. */
  done(outcome: SubmitResult | WharfError): void;
}

interface Progress {
  /** Counted in ticks, so that a blocked event loop does not use up the timeout. */
  waitedMs: number;
  /** An earlier attempt may have been applied. */
  unknown: boolean;
}

export class Submitter {
  readonly #retry: Retry;
  /** Every unfinished submission, in order. */
  readonly #pending = new Map<Submission, Progress>();
  #unsent = new Set<Submission>();
  readonly #inFlight = new Map<number, Submission[]>();
  #stream: { connection: Connection; call: Call; answered: boolean } | undefined;
  #seq = 0;
  #flushQueued = false;
  #pause: NodeJS.Timeout | undefined;
  #timer: NodeJS.Timeout | undefined;
  #lastError: WharfError | undefined;

  constructor(private readonly nodes: Nodes) {
    this.#retry = new Retry(nodes);
  }

  add(submission: Submission): void {
    this.#pending.set(submission, { waitedMs: 0, unknown: false });
    this.#unsent.add(submission);
    this.#timer ??= setInterval(() => this.#tick(), TICK_MS);
    this.#flushSoon();
  }

  /** Stops waiting for a submission. If it was already sent, it can still be accepted. */
  withdraw(submission: Submission): void {
    this.#pending.delete(submission);
    this.#unsent.delete(submission);
    this.#flushSoon();
  }

  #flushSoon(): void {
    if (this.#flushQueued) return;
    this.#flushQueued = true;
    setImmediate(() => {
      this.#flushQueued = false;
      if (this.#pending.size === 0) this.#idle();
      else if (!this.#pause) this.#flush();
    });
  }

  #idle(): void {
    this.#closeStream();
    clearInterval(this.#timer);
    clearTimeout(this.#pause);
    this.#timer = this.#pause = this.#lastError = undefined;
    this.#retry.reset();
  }

  #flush(): void {
    if (this.#inFlight.size === 0 && this.#stream && this.nodes.hasBetter(this.#stream.connection)) this.#closeStream();
    while (this.#unsent.size > 0 && this.#inFlight.size < BATCHES_IN_FLIGHT) {
      const call = this.#stream?.call ?? this.#openStream();
      if (!call) return;
      const batch = this.#takeBatch();
      this.#inFlight.set(++this.#seq, batch);
      call.write(
        encodeRequest("PackageService/SubmitStream", { seq: this.#seq, packages: batch.map((item) => item.bytes) }),
      );
      call.expect(this.#retry.patience);
    }
  }

  #takeBatch(): Submission[] {
    const batch = [];
    let bytes = 0;
    for (const submission of this.#unsent) {
      bytes += submission.bytes.length;
      if (batch.length === MAX_BATCH_ITEMS || (batch.length > 0 && bytes > BATCH_BYTES)) break;
      batch.push(submission);
      this.#unsent.delete(submission);
    }
    return batch;
  }

  #openStream(): Call | undefined {
    let connection: Connection;
    try {
      connection = this.nodes.pick();
    } catch (error) {
      this.#failAll(error as WharfError);
      return undefined;
    }
    const call = connection.open("PackageService/SubmitStream", {
      message: (response) => this.#receive(response),
      end: (error) => this.#broken(error ?? withOutcome(clientError("the stream ended early", "UNAVAILABLE"), true)),
    });
    this.#stream = { connection, call, answered: false };
    return call;
  }

  #closeStream(): void {
    this.#stream?.call.cancel();
    this.#stream = undefined;
    this.#inFlight.clear();
  }

  #receive({ seq, results }: SubmitStreamResponse): void {
    const batch = this.#inFlight.get(seq);
    const stream = this.#stream;
    if (!batch || !stream) return;
    this.#inFlight.delete(seq);
    let transient: WharfError | undefined;
    for (const [index, submission] of batch.entries()) {
      const result = results[index] ?? results[0]; // a rejected request has a single result
      const error = result ? itemError(result.error) : clientError("the response has no results", "INTERNAL");
      const progress = this.#pending.get(submission);
      if (progress && error?.outcomeUnknown) progress.unknown = true;
      if (error && isTransient(error)) transient = error;
      else this.#finish(submission, error ?? result!);
      stream.call.unansweredBytes -= submission.bytes.length;
    }
    stream.answered = true;
    if (transient) {
      this.nodes.failed(stream.connection, transient);
      return this.#broken(transient);
    }
    this.#retry.reset();
    this.#lastError = undefined;
    if (this.#inFlight.size === 0) stream.call.relax();
    this.#flushSoon();
  }

  #broken(error: WharfError): void {
    const { connection, answered } = this.#stream!;
    // Only a stream that was rejected at its start has certainly applied nothing.
    if (answered || error.outcomeUnknown || ["CLIENT", "SHUTTING_DOWN", "NO_LEADER"].includes(error.reason))
      this.#markSent();
    this.#closeStream();
    this.#lastError = error;
    if (!this.#retry.allows(error, connection.addr)) return this.#failAll(error);
    this.#unsent = new Set(this.#pending.keys());
    this.#pause = setTimeout(() => {
      this.#pause = undefined;
      this.#flushSoon();
    }, this.#retry.after(error));
  }

  #markSent(): void {
    for (const batch of this.#inFlight.values()) {
      for (const submission of batch) {
        const progress = this.#pending.get(submission);
        if (progress) progress.unknown = true;
      }
    }
  }

  #tick(): void {
    for (const [submission, progress] of this.#pending) {
      progress.waitedMs += TICK_MS;
      if (progress.waitedMs <= submission.timeout) continue;
      progress.unknown ||= !this.#unsent.has(submission) && this.#stream?.connection.ready === true;
      const message = `the submit was not confirmed within ${submission.timeout} ms`;
      this.#finish(submission, this.#lastError ?? deadlineError(message, false));
    }
  }

  #failAll(error: WharfError): void {
    for (const submission of [...this.#pending.keys()]) this.#finish(submission, error);
  }

  #finish(submission: Submission, outcome: SubmitResult | WharfError): void {
    const progress = this.#pending.get(submission);
    if (!progress) return;
    this.withdraw(submission);
    submission.done(outcome instanceof Error ? withId(withOutcome(outcome, progress.unknown), submission.id) : outcome);
  }
}
