/** One worker session: its `Work` stream, reconnects, heartbeats and credit. See docs/reference/worker-stream.md. */

import { randomUUID } from "node:crypto";
import { clearTimeout, performance, setTimeout } from "../clock";
import { createError, type WharfError } from "../errors";
import type { Delivery, Goaway, Notice, Welcome, WorkRequestInit, WorkResponse } from "../generated/proto";
import { BATCH_BYTES, MAX_CREDIT, TICK_MS } from "../limits";
import type { Call, Connection } from "../transport/connection";
import type { Nodes } from "../transport/nodes";
import { Retry } from "../transport/retry";
import { encodeRequest } from "../transport/unary";
import { itemError } from "../wire/status";
import { Credit } from "./credit";
import { held, type Lease } from "./lease";
import { Leases, type Upload } from "./leases";
import type { MissingQueues } from "./missing";
import { isolate, type Level, type Notify, type Settings, type Settlement } from "./protocol";
import { SealPoll } from "./seal";
import { Spread } from "./spread";
import type { Subscription } from "./subscriptions";
import type { Tickets } from "./tickets";

const DEFAULT_MAX_IN_FLIGHT_BYTES = 16 << 20;
const PING_MS = 1_000;
/** A `Hello` can be queued behind those of the whole fleet. A dead node is still detected by its silence. */
const WELCOME_PATIENCE_FACTOR = 4;
/** Without a finished package for this long, the prefetch shrinks. */
const STALL_MS = 250;
const WARN_AFTER_MS = 2_000;
const WARN_EVERY_MS = 30_000;
/** `Hello.maxSilence`. Handlers cannot block this thread, so it only has to cover the network. */
const LINK_SILENCE_MS = 10_000;
/** Its value once a stream has broken during what may have been a large delivery on a slow link. */
const SLOW_LINK_SILENCE_MS = 180_000;
/** Prefetched packages start only this soon after a response. An unanswered `Recall` revokes them in 1 second. */
const FRESH_MS = 750;
const FATAL = new Set(["INVALID_ARGUMENT", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED"]);

/** What the sessions of one worker share. */
export interface SessionContext {
  readonly nodes: Nodes;
  readonly settings: Settings;
  readonly tickets: Tickets;
  readonly notify: Notify;
  readonly upload: Upload;
  readonly missing: MissingQueues;
  /** The cluster's notices that were logged. Every stream receives them again. */
  readonly loggedNotices: Set<string>;
  /** One of the sessions has received a `Welcome`. */
  hadSession: boolean;
  /** How many more batches could run now. */
  spareSlots(): number;
  /** Asks for `flush` to be called soon. */
  changed(): void;
  /** The worker cannot continue. */
  fail(error: WharfError): void;
}

export class Session {
  readonly leases: Leases;
  draining = false;
  finished = false;
  receivedFence = 0;
  readonly #id = randomUUID();
  /** In packages. */
  readonly #concurrency: number;
  readonly #sealPoll: SealPoll | undefined;
  readonly #credit: Credit;
  readonly #retry: Retry;
  /** The part of the subscription that the latest `Hello` named. */
  #subscribed: Subscription = [];
  #endedQueues = new Set<string>();
  /** Queues that ended on the previous stream. If they are sealed, the cluster repeats that right after `Welcome`. */
  #expectedEnds = new Set<string>();
  /** A queue has ended, and only a new `Hello` shows whether it was sealed or deleted. */
  #unverifiedEnd = false;
  /** The highest fence of a batch that has run. */
  #runFence = 0;
  /** The `receivedFence` of the latest request. */
  #sentFence = 0;
  #cutOff = false;
  readonly #spread = new Spread();
  #stream: { connection: Connection; call: Call } | undefined;
  /** The current stream has received its `Welcome`. */
  #attached = false;
  #drainSent = false;
  /** The most packages that the session may hold, whatever its credit. */
  #limit = Infinity;
  #stuck = false;
  #suspended = false;
  #reconnect: NodeJS.Timeout | undefined;
  #linkSilence = LINK_SILENCE_MS;
  #pingedAt = 0;
  #heardAt = 0;
  /** Like `#heardAt`, but only while attached, and part of a large message counts too. */
  #contactAt = 0;
  #progressAt = 0;
  #warnAt = 0;

  constructor(
    private readonly subscription: Subscription,
    private readonly context: SessionContext,
    readonly batch?: { size: number; wait: number; flush: () => void },
  ) {
    const { concurrency, maxInFlight } = context.settings;
    // Each slot runs a batch, and one more batch is prefetched.
    const fixed = maxInFlight ?? (batch && Math.min((concurrency + 1) * batch.size, MAX_CREDIT));
    this.#concurrency = Math.min(concurrency * (batch?.size ?? 1), fixed ?? MAX_CREDIT);
    this.#credit = new Credit(this.#concurrency, fixed);
    this.#sealPoll = batch && new SealPoll(context.nodes, subscription[0]!.queue, batch);
    this.#retry = new Retry(context.nodes);
    this.leases = new Leases(context.tickets, context.notify, context.upload);
  }

  /** True if none of the queues has any more work. */
  get ended(): boolean {
    return this.subscription.every(
      ({ queue }) => this.#endedQueues.has(queue) || this.context.missing.wasDeleted(queue),
    );
  }

  get connected(): boolean {
    return this.#attached;
  }

  /** Until when this session allows prefetched packages to start. */
  startDeadline(now: number): number {
    if (this.leases.byFence.size === 0) return now + FRESH_MS;
    return this.#attached ? this.#contactAt + FRESH_MS : 0;
  }

  settle(lease: Lease, settlement: Settlement, busyMs: number): void {
    this.leases.settle(lease, settlement);
    if (settlement.kind === "release") return;
    this.#credit.record(busyMs);
    this.#progressAt = performance.now();
    this.#credit.settling(lease.fence, this.#progressAt);
  }

  /** A batch runs. The next flush reports that, because it may crash the worker. */
  started(fence: number): void {
    this.#runFence = Math.max(this.#runFence, fence);
  }

  drain(): void {
    if (this.draining) return;
    this.draining = true;
    this.leases.recall(this.batch ? this.leases.unsettled() - this.#concurrency : Infinity);
    this.batch?.flush();
    if (this.#cutOff) this.#reportContact(); // the worker now releases its partial batches
  }

  /** Holds only the packages that so many slots can start, and gives the others back. `stuck` requires 0 slots. */
  limit(slots: number, stuck: boolean): void {
    const limit = slots * (this.batch?.size ?? 1);
    if (this.#limit === limit && this.#stuck === stuck) return;
    this.#limit = limit;
    this.#stuck = stuck;
    if (this.#attached) this.#setCredit();
  }

  /** Disconnects while the application is hung, so that the cluster treats the worker as lost. */
  suspend(suspended: boolean): void {
    this.#suspended = suspended;
    if (suspended) this.disconnect();
  }

  disconnect(): void {
    clearTimeout(this.#reconnect);
    this.#stream?.call.cancel();
    this.#stream = this.#reconnect = undefined;
    this.#attached = this.#drainSent = false;
  }

  /** Runs the timers. The caller flushes afterwards. */
  tick(now: number): void {
    this.#checkContact(now);
    if (!this.#attached || !this.#stream) return;
    const outdated = this.#unverifiedEnd || this.#existing().some((entry) => !this.#subscribed.includes(entry));
    if (outdated && !this.draining) return this.disconnect();
    if (this.context.nodes.hasBetter(this.#stream.connection)) return this.disconnect();
    this.leases.checkTimers(now);
    this.#sealPoll?.tick(this.leases.longestWait(this.#concurrency, now), now);
    const unsettled = this.leases.unsettled();
    if (unsettled === 0) this.#progressAt = now;
    else if (now - this.#progressAt > STALL_MS) this.#credit.stalled(now - this.#progressAt);
    const hasFreeSlot = this.batch ? this.context.spareSlots() > 0 : unsettled < this.#concurrency;
    if (this.leases.creditWithheld && hasFreeSlot && this.#limit > 0) this.#setCredit();
    if (now - this.#pingedAt >= PING_MS) this.#ping(now);
  }

  /** Asks for a response, if a prefetched package cannot start without one. */
  confirm(now: number): void {
    if (this.#attached && this.#pingedAt <= this.#heardAt && this.startDeadline(now) <= now + TICK_MS) this.#ping(now);
  }

  /** Connects if necessary, and sends everything that is due. */
  flush(now: number): void {
    if (this.finished) return;
    if (this.#attached) {
      if (this.#credit.adjust()) this.#setCredit();
      if (this.draining && !this.#drainSent) this.#send({ drain: {} });
      this.#drainSent = this.draining;
      const requests = [...this.leases.requests(now)];
      this.leases.limitStarts(this.#concurrency); // before the encoding, during which handlers go on starting
      if (this.leases.announcesResults(now)) this.#send({ done: {} });
      for (const request of requests) this.#request(request);
      if (this.#runFence > this.#sentFence) this.#ping(now);
    } else if (this.draining && this.#cutOff && this.leases.byFence.size > 0 && this.leases.unsettled() === 0) {
      this.#log("warn", `cut off from the cluster; packages that may run again: ${this.leases.byFence.size}`);
      this.finished = true;
      this.disconnect();
    } else if (!this.#stream) {
      this.finished = this.draining && this.leases.byFence.size === 0;
      // The cluster can end a drained stream before it has answered the last suspension.
      const leaving = this.draining && [...this.leases.byFence.values()].every((lease) => lease.suspending);
      if (this.finished) this.disconnect();
      else if (!this.#reconnect && !this.#suspended && !leaving) this.#connect();
    }
  }

  #existing(): Subscription {
    return this.subscription.filter(({ queue }) => !this.context.missing.has(queue));
  }

  /** By this time, a cluster that is still up has closed the session and requeued its packages. */
  #checkContact(now: number): void {
    if (this.#attached) this.#contactAt = Math.max(this.#contactAt, this.#stream?.connection.progressAt ?? 0);
    const cutOff = !this.#attached && now - this.#contactAt > LINK_SILENCE_MS + this.#spread.sessionGraceMs;
    if (cutOff === this.#cutOff) return;
    this.#cutOff = cutOff;
    this.#reportContact();
  }

  #reportContact(): void {
    this.context.notify({ type: "contact", cutOff: this.#cutOff, fences: [...this.leases.byFence.keys()] });
  }

  readonly #changed = (): void => this.context.changed();

  #connect(): void {
    for (const { queue } of this.subscription) if (this.context.missing.has(queue)) this.leases.loseQueue(queue);
    this.#subscribed = this.#existing();
    if (this.#subscribed.length === 0) return this.#retry.reset();
    if (this.context.nodes.searching(this.#changed)) return;
    const { name, labels, application, maxInFlightBytes } = this.context.settings;
    const connection = this.context.nodes.forLongCall();
    const call = connection.open("WorkerService/Work", {
      message: (response, bytes) => {
        call.relax();
        this.#receive(response, bytes, connection);
        this.context.changed();
      },
      end: (error) => this.#lost(error, connection),
    });
    this.#stream = { connection, call };
    this.#request({
      hello: {
        worker: name,
        session: this.#id,
        subscriptions: this.#subscribed,
        labels,
        application,
        maxInFlight: this.#credit.value,
        maxInFlightBytes: maxInFlightBytes ?? DEFAULT_MAX_IN_FLIGHT_BYTES * (this.batch?.size ?? 1),
        concurrency: this.#concurrency,
        held: [...this.leases.byFence.values()].map(held),
        maxSilence: this.#linkSilence,
        runsBatches: this.batch !== undefined,
        rollsBack: this.batch === undefined,
      },
    });
  }

  /** The highest fence in a batch that has run, or that is filling and has a free slot. */
  #startedFence(): number {
    if (!this.batch) return 0;
    // A batch takes its slot before its tickets, so the slots are read last.
    const filling = this.leases.unclaimed().slice(0, this.context.spareSlots() * this.batch.size);
    return Math.max(this.#sentFence, this.#runFence, filling.at(-1)?.fence ?? 0);
  }

  #send(request: WorkRequestInit): void {
    this.#sentFence = this.batch ? this.#startedFence() : this.receivedFence;
    this.#stream?.call.write(encodeRequest("WorkerService/Work", { ...request, receivedFence: this.#sentFence }));
  }

  /** Sends a message that the cluster answers. */
  #request(request: WorkRequestInit): void {
    this.#send(request);
    this.#stream?.call.expect(this.#retry.patience * (request.hello ? WELCOME_PATIENCE_FACTOR : 1));
  }

  #ping(now: number): void {
    this.#pingedAt = now;
    this.#request({ ping: {} });
  }

  #setCredit(): void {
    if (this.draining) return;
    const credit = Math.min(this.#credit.value, this.#limit);
    this.#send({ setCredit: { maxInFlight: credit, stuck: this.#stuck } });
    this.leases.creditWithheld = false;
    this.leases.recall(this.leases.unsettled() - credit);
  }

  #receive(response: WorkResponse, bytes: Buffer, connection: Connection): void {
    const now = (this.#heardAt = performance.now());
    const { welcome, deliver, settled, recall, revoke, endOfWork, goaway, pong, notices } = response;
    if (!goaway) this.#contactAt = now;
    if (pong) this.#expectedEnds.clear();
    if (deliver) this.#deliver(deliver.deliveries, bytes, now);
    else if (settled)
      for (const { fence, status } of settled.outcomes) {
        this.#credit.answered(fence, now);
        this.leases.answer(fence, itemError(status), now);
      }
    else if (recall?.count === 0) this.batch?.flush();
    else if (recall) this.leases.recall(recall.count, this.#startedFence());
    else if (revoke) for (const { fence } of revoke.held) this.leases.revoke(fence, revoke.reason);
    else if (endOfWork) this.#endOfWork(endOfWork.queue);
    else if (pong) this.#fleetReported(pong.workers);
    else if (welcome) this.#welcome(welcome, connection, now);
    else if (goaway) this.#goaway(goaway, connection);
    else if (notices) for (const notice of notices.notices) this.#logOnce(notice);
  }

  #logOnce({ level, message }: Notice): void {
    if (this.context.loggedNotices.has(message)) return;
    this.context.loggedNotices.add(message);
    this.#log(level === "ERROR" ? "error" : level === "WARNING" ? "warn" : "info", message);
  }

  #fleetReported(workers: number): void {
    this.#spread.report(workers);
    this.context.nodes.fleetWindowMs = this.#spread.windowMs;
  }

  #endOfWork(queue: string): void {
    this.#endedQueues.add(queue);
    if (!this.#expectedEnds.delete(queue)) this.#unverifiedEnd = true;
  }

  #welcome({ epoch, verdicts, sessionGrace }: Welcome, { addr }: Connection, now: number): void {
    this.#attached = this.context.hadSession = true;
    this.#progressAt = now;
    this.#warnAt = WARN_AFTER_MS;
    this.#retry.reset();
    this.#spread.sessionGraceMs = sessionGrace ?? 0;
    this.#expectedEnds = this.#endedQueues;
    this.#endedQueues = new Set();
    this.#unverifiedEnd = false;
    const queues = this.#subscribed.map(({ queue }) => queue);
    for (const queue of queues) this.context.missing.found(queue);
    this.#log("info", `connected to ${addr} for ${queues.join(", ")} (epoch ${epoch})`);
    this.leases.resume(verdicts, now);
    this.#checkContact(now);
    if (this.#limit < Infinity) this.#setCredit();
  }

  #deliver(deliveries: Delivery[], bytes: Buffer, now: number): void {
    // On a slow link, much of the lease may have passed while a large message was in transit.
    const late = bytes.length > BATCH_BYTES;
    const tickets = deliveries.map((delivery) => {
      this.receivedFence = Math.max(this.receivedFence, delivery.fence);
      this.#endedQueues.delete(delivery.package?.queue ?? "");
      return this.leases.add(delivery, late, now);
    });
    if (this.draining || this.#limit === 0) {
      return this.leases.recall(this.batch ? tickets.filter(Boolean).length : Infinity);
    }
    // The cluster may have sent these before it knew the limit.
    if (this.#limit < Infinity) this.leases.recall(this.leases.unsettled() - this.#limit);
    this.context.notify({ type: "deliver", response: isolate(bytes), tickets });
  }

  #goaway({ leader, reason }: Goaway, connection: Connection): void {
    this.context.nodes.leave(connection.addr);
    this.context.nodes.hint(leader);
    this.#lost(createError({ code: "UNAVAILABLE", reason: "GOAWAY", message: reason }), connection);
  }

  /** The stream has ended. Without an error, the cluster has drained the session. */
  #lost(error: WharfError | undefined, { addr }: Connection): void {
    const attached = this.#attached;
    this.disconnect();
    this.context.changed();
    if (!error) return this.drain();
    if (attached && !FATAL.has(error.code)) {
      this.#log("info", `disconnected: ${error.message}`);
      if (performance.now() - this.#heardAt > LINK_SILENCE_MS / 2) this.#linkSilence = SLOW_LINK_SILENCE_MS;
    } else if (
      error.reason === "QUEUE_NOT_FOUND" &&
      this.#subscribed.some(({ queue }) => queue === error.metadata.queue)
    ) {
      return this.context.missing.add(error.metadata.queue!, error);
    } else if (this.#isFatal(error, addr)) {
      return this.context.fail(error);
    } else if (this.#retry.elapsed >= this.#warnAt) {
      this.#warnAt = this.#retry.elapsed + WARN_EVERY_MS;
      this.#log("warn", `waiting for the cluster: ${error.message}`);
    }
    const pause = Math.max(this.#retry.after(error), this.#spread.pause() / (attached ? 1 : 3));
    this.#reconnect = setTimeout(() => {
      this.#reconnect = undefined;
      this.context.changed();
    }, pause);
  }

  #isFatal(error: WharfError, addr: string): boolean {
    if (FATAL.has(error.code) || this.#retry.elapsed >= this.context.settings.connectTimeout) return true;
    return error.reason === "TLS_FAILED" && !this.context.hadSession && !this.#retry.allows(error, addr);
  }

  #log(level: Level, message: string): void {
    this.context.notify({ type: "log", level, message });
  }
}
