/** The ways to submit packages. `Client` documents them. */

import { performance, setImmediate } from "../clock";
import { positive } from "../config";
import { clientError, WharfError, withId, withOutcome } from "../errors";
import type { WaitPackageResponse } from "../generated/proto";
import { MAX_TIMER_MS } from "../limits";
import { canonicalName, encodePackage, newId, required, toPackage, type Package } from "../package";
import { traceSend, type TraceLabels } from "../tracing";
import type { Nodes } from "../transport/nodes";
import { IDEMPOTENT, unary, type Policy } from "../transport/unary";
import { Bulk, type Packages, type Sink } from "./bulk";
import type { Client } from "./client";
import { QueueCreator } from "./creator";
import { intercept, type Identified, type SubmitMiddleware } from "./middleware";
import { Keys, Stopped } from "./order";
import { canWait, Pace } from "./pace";
import { Submitted } from "./submitted";
import { Submitter, type Submission } from "./submitter";
import { encodeMessage } from "./types";
import type { PublishOptions, SendOptions, SubmitManyOptions, SubmitOneOptions, SubmitOptions } from "./types";

/** How long `call` tries to cancel its package after giving up. */
const CANCEL_TIMEOUT_MS = 2_000;

type Sending = SendOptions & {
  timeout: number;
  trace: TraceLabels | undefined;
  stopped?: Stopped;
  pace?: Pace;
  isDeadline?: boolean;
};
type Done = (outcome: Submitted | Error) => void;

export class Producer {
  readonly #submitter: Submitter;
  readonly #creator: QueueCreator;

  constructor(
    private readonly client: Client,
    private readonly nodes: Nodes,
    private readonly timeout: number,
    private readonly middleware: readonly SubmitMiddleware[],
  ) {
    this.#submitter = new Submitter(nodes);
    this.#creator = new QueueCreator(nodes);
  }

  submit(queue: string, payload: unknown, options: SubmitOneOptions): Promise<Submitted> {
    if ("message" in options) return this.#submitWithMessage(queue, payload, options);
    const { signal } = options;
    const send = (pkg: Identified, sending: Sending): Promise<Submitted> =>
      new Promise((resolve, reject) => {
        const abort = (): void => {
          this.#submitter.withdraw(submission);
          reject(signal?.reason as Error);
        };
        const submission = this.#enqueue(pkg, { ...sending, isDeadline: options.timeout !== undefined }, (outcome) => {
          signal?.removeEventListener("abort", abort);
          if (outcome instanceof Error) reject(outcome);
          else resolve(outcome);
        });
        signal?.addEventListener("abort", abort);
      });
    return this.#sendOne(queue, queue, payload, options, send);
  }

  submitMany(packages: Packages, options: SubmitManyOptions): Promise<Submitted[]> {
    return traceSend(undefined, undefined, (trace) => {
      const sending = { ...options, timeout: positive(options.timeout ?? this.timeout, "timeout"), trace };
      const sink = options.atomic
        ? this.#atomicSink(sending)
        : this.#streamSink({ ...sending, stopped: new Stopped(), pace: new Pace() });
      return new Bulk(sink, this.middleware, options).run(packages);
    });
  }

  call<T>(queue: string, payload: unknown, options: SubmitOptions): Promise<T> {
    return this.#sendOne(queue, queue, payload, options, async (pkg, sending) => {
      const { timeout } = sending;
      // If this process dies, nothing cancels the package. A caller's own id must keep the same content on a retry.
      if (!options.id && !pkg.expireTime && timeout <= MAX_TIMER_MS) pkg.ttl ??= timeout + CANCEL_TIMEOUT_MS;
      return (await this.#submitAndWait(pkg, sending)).decodeResult<T>();
    });
  }

  publish(subject: string, payload: unknown, { queues, unroutedOk, ...options }: PublishOptions): Promise<Submitted[]> {
    return this.#sendOne(subject, "", payload, options, async (pkg, sending) => {
      const request = { subject, package: encodePackage(pkg, sending.trace), queues, unroutedOk };
      try {
        const { results } = await unary(this.nodes, "RouteService/Publish", request, IDEMPOTENT, sending);
        return results.map((result) => new Submitted(this.client, result));
      } catch (error) {
        throw isRequestError(error, sending) ? withId(error, pkg.id) : error;
      }
    });
  }

  #submitWithMessage(queue: string, payload: unknown, { message, ...options }: SubmitOneOptions): Promise<Submitted> {
    if (message === undefined) return this.submit(queue, payload, options);
    return this.#sendOne(queue, queue, payload, options, async (pkg, sending) => {
      const request = { ...encodeMessage(message), start: encodePackage(pkg, sending.trace) };
      const policy = { ...IDEMPOTENT, recover: this.#recovery([pkg], sending) };
      try {
        const { id, started } = await unary(this.nodes, "WorkflowService/SendMessage", request, policy, sending);
        return new Submitted(this.client, { queue: canonicalName(pkg.queue), id, duplicate: !started });
      } catch (error) {
        throw isRequestError(error, sending) ? withId(error, pkg.id) : error;
      }
    });
  }

  /** Chooses the id, and calls `send` inside the span and the middleware. */
  #sendOne<T>(
    destination: string,
    queue: string,
    payload: unknown,
    { timeout = this.timeout, signal, createQueue, ...fields }: SubmitOptions,
    send: (pkg: Identified, sending: Sending) => Promise<T>,
  ): Promise<T> {
    const id = fields.id || newId();
    return traceSend(destination, id, (trace) =>
      intercept(this.middleware, { ...fields, queue, payload, id }, (pkg) => {
        signal?.throwIfAborted();
        return send(pkg, { timeout: positive(timeout, "timeout"), signal, createQueue, trace });
      }),
    );
  }

  #enqueue(pkg: Identified, sending: Sending, done: Done): Submission {
    const submission: Submission = {
      id: pkg.id,
      timeout: sending.timeout,
      bytes: encodePackage(pkg, sending.trace),
      keys: new Keys(pkg.queue, pkg.id, pkg),
      isDeadline: sending.isDeadline,
      stopped: sending.stopped,
      pace: sending.pace,
      recover: this.#recovery([pkg], sending),
      done: (outcome) => done(outcome instanceof Error ? outcome : new Submitted(this.client, outcome)),
    };
    this.#submitter.add(submission);
    return submission;
  }

  #recovery(packages: { queue: string }[], { createQueue }: Sending): Policy["recover"] {
    return createQueue ? (error) => packages.some(({ queue }) => this.#creator.recover(queue, error)) : undefined;
  }

  #streamSink(sending: Sending): Sink {
    const pending = new Set<Submission>();
    return {
      add: (pkg, done) => {
        const submission = this.#enqueue(pkg, sending, (outcome) => {
          pending.delete(submission);
          done(outcome);
        });
        pending.add(submission);
        return submission.bytes.length;
      },
      // Deferred, because `onResult` can abort while the rest of a response is still to be reported.
      abort: () => setImmediate(() => pending.forEach((submission) => this.#submitter.cancel(submission))),
    };
  }

  #atomicSink(sending: Sending): Sink {
    const rows: { queue: string; id: string; bytes: Buffer; done: Done }[] = [];
    const fail = (error: WharfError): void => rows.forEach(({ id, done }) => done(withId(error, id)));
    return {
      add(pkg, done) {
        const bytes = encodePackage(pkg, sending.trace);
        rows.push({ queue: pkg.queue, id: pkg.id, bytes, done });
        return bytes.length;
      },
      end: (complete) => {
        if (!complete || rows.length === 0) return fail(clientError("the atomic submit was not sent", "ABORTED"));
        const request = { packages: rows.map(({ bytes }) => bytes), atomic: true };
        const creates = this.#recovery(rows, sending);
        const recover = (error: WharfError): boolean => canWait(error, sending.timeout) || creates?.(error) === true;
        const policy = { ...IDEMPOTENT, recover };
        unary(this.nodes, "PackageService/Submit", request, policy, sending)
          .then(({ results }) => rows.map((_, index) => new Submitted(this.client, required(results[index], "result"))))
          .then(
            (results) => rows.forEach(({ done }, index) => done(results[index]!)),
            (error: unknown) =>
              fail(
                isRequestError(error, sending)
                  ? error
                  : withOutcome(clientError("the call was aborted", "CANCELLED"), true),
              ),
          );
      },
    };
  }

  async #submitAndWait(pkg: Identified, sending: Sending): Promise<Package> {
    const { queue, id } = pkg;
    const { timeout, signal, trace } = sending;
    const bytes = encodePackage(pkg, trace);
    const policy = { ...IDEMPOTENT, recover: this.#recovery([pkg], sending) };
    let holder = id;
    let response: WaitPackageResponse;
    try {
      if (pkg.uniqueKey) {
        // Two steps, because a repeated `CallPackage` would create a package if the holder had finished meanwhile.
        const deadline = performance.now() + timeout;
        const request = { packages: [bytes], atomic: true };
        const { results } = await unary(this.nodes, "PackageService/Submit", request, policy, sending);
        holder = required(results[0], "result").id;
        const wait = { timeout: Math.max(1, Math.ceil(deadline - performance.now())), signal };
        return await this.client.wait(queue, holder, wait).catch((error: unknown) => {
          throw isRequestError(error, sending) ? withOutcome(error, true) : error;
        });
      }
      // With `goesOn`, the package survives an attempt that is abandoned for another node.
      const request = { package: bytes, goesOn: true };
      response = await unary(this.nodes, "PackageService/CallPackage", request, { ...policy, waits: true }, sending);
    } catch (error) {
      if (holder === id && (signal?.aborted || (error instanceof WharfError && error.outcomeUnknown))) {
        const options = { reason: "the caller stopped waiting", timeout: CANCEL_TIMEOUT_MS };
        await this.client.cancel(queue, id, options).catch(() => {});
      }
      throw isRequestError(error, sending) ? withId(error, holder) : error;
    }
    return toPackage(response.package);
  }
}

/** The reason of a handler's signal is a `WharfError` too, but says nothing about this request. */
function isRequestError(error: unknown, { signal }: Sending): error is WharfError {
  return error instanceof WharfError && error !== signal?.reason;
}
