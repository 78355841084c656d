/** One run of a worker on the application's thread: it starts the connection thread and schedules the handlers. */

import { AsyncResource } from "node:async_hooks";
import { MessageChannel, receiveMessageOnPort, Worker as Thread, type MessagePort } from "node:worker_threads";
import { isDeepStrictEqual } from "node:util";
import { clearTimeout, performance, setImmediate, setInterval, setTimeout } from "../clock";
import type { Config } from "../config";
import { clientError, createError, type ErrorFields } from "../errors";
import { readWorkResponse, type Delivery } from "../generated/proto";
import { MAX_TIMER_MS } from "../limits";
import type {
  Command,
  Level,
  Notice,
  Receipt,
  Report,
  Settings,
  Settlement,
  Slots,
  StepRecord,
  ThreadData,
} from "../session/protocol";
import { ALL_SLOTS } from "../session/protocol";
import { splitBySize } from "../session/subscriptions";
import { Tickets } from "../session/tickets";
import { acceptedFiles, credentialFile } from "../transport/credentials";
import { decode } from "../wire/fields";
import { Attempt, type AttemptOwner } from "./attempt";
import { BatchAttempt } from "./batch";
import { Batcher } from "./batcher";
import { uncaptured } from "./capture";
import type { Handlers } from "./handlers";
import type { Output } from "./logger";
import { Pauses } from "./pauses";

const HEARTBEAT_MS = 250;
/** After starting handlers for this long, the worker lets the event loop handle I/O and signals. */
const SLICE_MS = 10;
/** How long an immediate stop waits, after its last handler, for the cluster to confirm the releases. */
const STOP_MS = 3_000;

// eslint-disable-next-line @typescript-eslint/no-explicit-any -- `unknown` would reject loggers with typed parameters.
type LogFunction = (message: string, ...values: any[]) => void;

/**
 * Receives the worker's messages, each as one string, and the arguments of `Delivery.log` unchanged: the first of
 * those is a string only if the handler passes one. `console` and most logging libraries fit.
 */
export type Logger = Record<Level, LogFunction> & {
  /** Without it, a handler's debug messages go to `info`. */
  debug?: LogFunction;
};

export interface RuntimeOptions {
  config: Config;
  settings: Settings;
  drainTimeout: number;
  logger: Logger;
  output: Output;
}

interface PendingCheckpoint {
  fence: number;
  serial: number;
  resolve(): void;
  reject(error: Error): void;
}

export class Runtime implements AttemptOwner {
  /** Settles when the run has ended. */
  readonly done: Promise<void>;
  readonly concurrency: number;
  readonly output: Output;
  /** The async context of `run`. Without it, a handler would inherit that of the one whose end freed its slot. */
  readonly #scope = uncaptured(() => new AsyncResource("WharfWorker"));
  readonly #port: MessagePort;
  readonly #thread: Thread;
  readonly #tickets: Tickets;
  readonly #heartbeat = new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT));
  readonly #timers: NodeJS.Timeout[] = [];
  readonly #prefetched: { message: Delivery; ticket: number }[] = [];
  readonly #running = new Set<Attempt | BatchAttempt>();
  readonly #batchers: Batcher[];
  readonly #runningBatches = new Int32Array(new SharedArrayBuffer(2 * Int32Array.BYTES_PER_ELEMENT));
  readonly #pauses = new Pauses();
  readonly #checkpoints = new Set<PendingCheckpoint>();
  readonly #records = new Map<number, (notice: Extract<Notice, { type: "recorded" }>) => void>();
  #serial = 0;
  #batchTimer: NodeJS.Timeout | undefined;
  #stopped = false;
  #sliceEnd: number | undefined;
  #starting = false;
  #draining = false;
  #slots = ALL_SLOTS;
  #finished = false;
  #resolve: (outcome: Promise<void>) => void = () => {};

  constructor(
    private readonly handlers: Handlers,
    private readonly options: RuntimeOptions,
  ) {
    const { config, settings } = options;
    const subscriptions = splitBySize(handlers.subscription());
    const batches = handlers.batches.map(({ queue, kind, size, wait }) => ({ queue, kind, size, wait }));
    const tickets = Tickets.allocate(subscriptions.length + batches.length);
    const { port1, port2: port } = new MessageChannel();
    const shared = { tickets, heartbeat: this.#heartbeat, runningBatches: this.#runningBatches };
    const workerData: ThreadData = { port, config, settings, subscriptions, batches, ...shared };
    this.concurrency = settings.concurrency;
    this.output = options.output;
    this.done = new Promise((resolve) => (this.#resolve = resolve));
    this.#tickets = new Tickets(tickets);
    this.#batchers = handlers.batches.map((registration) => new Batcher(registration, this.#tickets));
    // The application's flags, such as loaders, do not apply to the thread.
    this.#thread = new Thread(require.resolve("../session/thread"), { workerData, transferList: [port], execArgv: [] });
    this.#thread.on("error", (error: Error) => this.#finish(error));
    this.#port = port1.on("message", (notice: Notice) => {
      this.#handle(notice);
      this.#startHandlers();
    });
    this.#timers.push(setInterval(() => Atomics.add(this.#heartbeat, 0, 1), HEARTBEAT_MS));
  }

  /** Lets the running handlers and the partial batches finish, and gives the other packages back. */
  drain(): void {
    if (this.#draining) return;
    this.#draining = true;
    this.#send({ type: "drain" });
    const { drainTimeout } = this.options;
    if (drainTimeout > MAX_TIMER_MS) return;
    this.#timers.push(
      setTimeout(() => {
        this.log("warn", `the drain did not finish within ${drainTimeout} ms; stopping`);
        this.abort();
      }, drainTimeout),
    );
  }

  /** Aborts the running handlers, and gives each package back when its handler has returned. */
  abort(): void {
    if (this.#finished || this.#stopped) return;
    this.drain();
    this.#stopped = true;
    this.#releaseUnstarted(() => true);
    this.#scope.runInAsyncScope(() => this.#running.forEach((attempt) => attempt.stop(stoppedError())));
    this.#finishIfStopped();
  }

  #finishIfStopped(): void {
    if (!this.#stopped || this.#running.values().some(({ hung }) => !hung)) return;
    this.#timers.push(setTimeout(() => this.#finish(), STOP_MS).unref());
  }

  poll(): void {
    for (let next; (next = receiveMessageOnPort(this.#port));) {
      const notice = next.message as Notice;
      this.#scope.runInAsyncScope(() => this.#handle(notice));
      void Promise.resolve().then(() => this.#startHandlers());
    }
  }

  settle(fence: number, settlement: Settlement, busyMs: number, maxAttempts?: number): void {
    if (settlement.kind === "suspend" && settlement.pauses && !this.#pauses.request(fence, settlement)) return;
    // Not batched here: the next handler may block this thread for minutes.
    this.#send({ type: "settle", fence, settlement, busyMs, maxAttempts });
  }

  checkpoint(fence: number, data: Uint8Array): Promise<void> {
    const serial = ++this.#serial;
    this.#send({ type: "checkpoint", fence, serial, data });
    return new Promise((resolve, reject) => this.#checkpoints.add({ fence, serial, resolve, reject }));
  }

  record(fence: number, records: StepRecord[]): Promise<Receipt> {
    const serial = ++this.#serial;
    this.#send({ type: "record", fence, serial, records });
    return new Promise((resolve, reject) =>
      this.#records.set(serial, ({ error, receipt }) => (error ? reject(createError(error)) : resolve(receipt!))),
    );
  }

  progress(fence: number, report: Report): void {
    this.#send({ type: "progress", fence, report });
  }

  aborted(): void {
    this.#reportSlots();
    this.#finishIfStopped();
  }

  vacate(attempt: Attempt | BatchAttempt): void {
    if (this.#running.delete(attempt) && attempt instanceof BatchAttempt) Atomics.sub(this.#runningBatches, 0, 1);
    if (attempt.abortReason) this.#reportSlots();
    this.#finishIfStopped();
    this.#startHandlers();
  }

  log(level: Level, message: string): void {
    uncaptured(() => this.options.logger[level](`wharf: ${message}`));
  }

  /** Limits the packages that the worker takes to those that it can start beside its aborted handlers. */
  #reportSlots(): void {
    if (this.#stopped || this.#finished) return;
    const aborted = [...this.#running].filter(({ abortReason }) => abortReason);
    const hung = aborted.filter(({ hung }) => hung);
    const slots: Slots = {
      // Most aborted handlers return soon, so until they are hung they count only if they hold every slot.
      usable: aborted.length === this.concurrency ? 0 : hung.length > 0 ? this.concurrency - hung.length : Infinity,
      hungHandlers: hung.filter((attempt) => attempt instanceof Attempt).length,
      stuck: hung.length === this.concurrency,
    };
    const previous = this.#slots;
    if (isDeepStrictEqual(slots, previous)) return;
    this.#send({ type: "slots", slots: (this.#slots = slots) });
    if (slots.stuck) {
      this.#releaseUnstarted(() => true); // the connection thread cannot take back the halves of a failed batch
      this.log("error", "the worker is stuck: handlers that have outlived their timeout or lease hold all of its slots");
    } else if (previous.stuck) this.log("info", "the worker is no longer stuck");
  }

  #send(command: Command): void {
    this.#port.postMessage(command);
  }

  #handle(notice: Notice): void {
    switch (notice.type) {
      case "deliver":
        acceptedFiles.add(credentialFile(this.options.config));
        for (const [index, message] of decode(readWorkResponse, notice.response).deliver!.deliveries.entries()) {
          this.#delivered(message, notice.tickets[index]!);
        }
        return;
      case "revoke":
        return this.#revoke(notice.fence, notice.reason);
      case "contact":
        for (const attempt of this.#running) attempt.setCutOff(notice.fences, notice.cutOff);
        if (notice.cutOff && this.#draining) this.#releaseUnstarted(({ fence }) => notice.fences.includes(fence));
        return;
      case "paused":
        for (const follower of this.#pauses.answered(notice.fence, notice.revision)) this.settle(...follower, 0);
        if (!this.#pauses.pending) this.#releaseUnstarted((message) => this.#pauses.covers(message));
        return;
      case "flush":
        return this.#batchers[notice.batch]!.flush();
      case "wake":
        return;
      case "checkpointed":
        return this.#checkpointed(notice.fence, notice.serial, notice.error);
      case "recorded":
        this.#records.get(notice.serial)?.(notice);
        this.#records.delete(notice.serial);
        return;
      case "log":
        return this.log(notice.level, notice.message);
      case "finished":
        return this.#finish(notice.error && createError(notice.error));
    }
  }

  #delivered(message: Delivery, ticket: number): void {
    if (this.#stopped || this.#pauses.covers(message)) return this.#release(message, ticket);
    const batch = this.handlers.findBatch(message.package!.queue, message.package!.kind);
    if (batch < 0) this.#prefetched.push({ message, ticket });
    else this.#batchers[batch]!.add(message, ticket, performance.now());
  }

  #releaseUnstarted(matches: (message: Delivery) => boolean): void {
    for (const { message, ticket } of this.#prefetched) if (matches(message)) this.#release(message, ticket);
    for (const batcher of this.#batchers) for (const message of batcher.remove(matches)) this.#release(message);
  }

  #release({ fence }: Delivery, ticket?: number): void {
    if (ticket === undefined || this.#tickets.claim(ticket)) this.settle(fence, { kind: "release" }, 0);
  }

  #startHandlers(): void {
    if (this.#starting) return;
    this.#starting = true;
    while (this.#running.size < this.concurrency && !this.#pauses.pending && !this.#finished) {
      const oldest = this.#prefetched[0];
      const next = !oldest || this.#draining || this.#tickets.isDeferred(oldest.ticket) ? undefined : oldest;
      const batcher = this.#dueBatcher(next?.message.fence ?? Infinity);
      if (!(batcher ?? next) || !this.#canStart() || !this.#inSlice()) break;
      if (batcher) this.#scope.runInAsyncScope(() => this.#startBatch(batcher));
      else if (this.#tickets.claim(this.#prefetched.shift()!.ticket)) {
        this.#scope.runInAsyncScope(() => this.#start(next!.message));
      }
    }
    this.#starting = false;
    this.#countHalves();
  }

  #countHalves(): void {
    const halves = this.#batchers.reduce((sum, batcher) => sum + batcher.halves, 0);
    Atomics.store(this.#runningBatches, 1, halves);
  }

  /** Finds the oldest batch before this fence that can run, and sets the timer for those that wait. */
  #dueBatcher(before: number): Batcher | undefined {
    let oldest: Batcher | undefined;
    let delay = Infinity;
    for (const batcher of this.#batchers) {
      const left = batcher.due() - performance.now();
      if (left > 0) delay = Math.min(delay, left);
      else if (batcher.nextFence < (oldest?.nextFence ?? before)) oldest = batcher;
    }
    clearTimeout(this.#batchTimer);
    if (delay <= MAX_TIMER_MS) this.#batchTimer = setTimeout(() => this.#startHandlers(), delay).unref();
    return oldest;
  }

  #startBatch(batcher: Batcher): void {
    // The connection thread must not see a free slot once the tickets are claimed.
    Atomics.add(this.#runningBatches, 0, 1);
    const messages = batcher.take();
    if (messages.length === 0) return void Atomics.sub(this.#runningBatches, 0, 1);
    this.#send({ type: "started", batch: this.#batchers.indexOf(batcher), fence: messages.at(-1)!.fence });
    const batch = new BatchAttempt(messages, batcher.registration, this, (again) => {
      batcher.split(again);
      this.#countHalves();
      this.#releaseUnstarted((message) => this.#pauses.covers(message));
    });
    this.#running.add(batch);
    void batch.run();
  }

  #canStart(): boolean {
    if (this.#tickets.valid) return true;
    this.#send({ type: "confirm" });
    return false;
  }

  /** False if the event loop must turn first. Otherwise a SIGTERM would wait behind every prefetched package. */
  #inSlice(): boolean {
    if (this.#sliceEnd !== undefined) return performance.now() < this.#sliceEnd;
    this.#sliceEnd = performance.now() + SLICE_MS;
    // Only the second callback is certain to run after the event loop has polled for I/O.
    setImmediate(() =>
      setImmediate(() => {
        this.#sliceEnd = undefined;
        this.#startHandlers();
      }),
    );
    return true;
  }

  #start(message: Delivery): void {
    const pkg = message.package!;
    const registration = this.handlers.find(pkg.queue, pkg.kind);
    if (!registration) return this.settle(message.fence, { kind: "release" }, 0);
    const attempt = new Attempt(pkg, message, this);
    this.#running.add(attempt);
    attempt.start(registration);
  }

  #revoke(fence: number, reason: string): void {
    for (const attempt of this.#running) attempt.revoke(fence, reason);
    for (const batcher of this.#batchers) batcher.remove((message) => message.fence === fence);
  }

  #checkpointed(fence: number, serial: number, error: ErrorFields | undefined): void {
    for (const pending of this.#checkpoints) {
      if (pending.fence !== fence || pending.serial > serial) continue;
      this.#checkpoints.delete(pending);
      if (error) pending.reject(createError(error));
      else pending.resolve();
    }
  }

  #finish(error?: Error): void {
    if (this.#finished) return;
    this.#finished = this.#draining = true;
    for (const timer of this.#timers) clearTimeout(timer);
    for (const attempt of this.#running) attempt.abort(error ?? stoppedError());
    for (const pending of this.#checkpoints) pending.reject(error ?? stoppedError());
    this.#port.close();
    this.#resolve(this.#thread.terminate().then(() => (error ? Promise.reject(error) : undefined)));
  }
}

function stoppedError(): Error {
  return clientError("the worker has stopped", "CANCELLED");
}
