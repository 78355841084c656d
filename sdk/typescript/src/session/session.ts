/** One worker session: its `Work` stream, reconnects, heartbeats and credit. See docs/reference/worker-protocol.md. */

import { randomUUID } from "node:crypto";
import { createError, type WharfError } from "../errors";
import type { Delivery, Goaway, Welcome, WorkRequestInit, WorkResponse } from "../generated/proto";
import { BATCH_BYTES } from "../limits";
import type { Call, Connection } from "../transport/connection";
import type { Nodes } from "../transport/nodes";
import { Retry } from "../transport/retry";
import { encodeRequest } from "../transport/unary";
import { itemError } from "../wire/status";
import { Credit } from "./credit";
import { held, type Lease } from "./lease";
import { Leases, type Upload } from "./leases";
import { isolate, type Level, type Notify, type Settings, type Settlement, type Subscription } from "./protocol";
import { Spread } from "./spread";
import type { Tickets } from "./tickets";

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
const FATAL = new Set(["INVALID_ARGUMENT", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED"]);

/** What the sessions of one worker share. */
export interface SessionContext {
  readonly nodes: Nodes;
  readonly settings: Settings;
  readonly tickets: Tickets;
  readonly notify: Notify;
  readonly upload: Upload;
  /** Asks for `flush` to be called soon. */
  changed(): void;
  /** The worker cannot continue. */
  fail(error: WharfError): void;
}

export class Session {
  readonly leases: Leases;
  draining = false;
  finished = false;
  readonly #id = randomUUID();
  readonly #credit: Credit;
  readonly #retry: Retry;
  readonly #kinds: string[];
  readonly #queues: Set<string>;
  readonly #endedQueues = new Set<string>();
  readonly #spread = new Spread();
  #stream: { connection: Connection; call: Call } | undefined;
  /** The current stream has received its `Welcome`. */
  #attached = false;
  #everAttached = false;
  #drainSent = false;
  #paused = false;
  #suspended = false;
  #reconnect: NodeJS.Timeout | undefined;
  #receivedFence = 0;
  #linkSilence = LINK_SILENCE_MS;
  #pingedAt = 0;
  #heardAt = 0;
  #progressAt = 0;
  #warnAt = 0;

  constructor(
    { queues, kinds }: Subscription,
    private readonly context: SessionContext,
  ) {
    this.#queues = new Set(queues);
    this.#kinds = kinds;
    this.#credit = new Credit(context.settings.concurrency, context.settings.maxInFlight);
    this.#retry = new Retry(context.nodes);
    this.leases = new Leases(context.tickets, context.notify, context.upload);
  }

  /** True if none of the queues has any more work. */
  get ended(): boolean {
    return [...this.#queues].every((queue) => this.#endedQueues.has(queue));
  }

  settle(lease: Lease, settlement: Settlement, busyMs: number): void {
    this.leases.settle(lease, settlement);
    if (settlement.kind === "release") return;
    this.#credit.record(busyMs);
    this.#progressAt = performance.now();
  }

  drain(): void {
    if (this.draining) return;
    this.draining = true;
    this.leases.recall(Infinity);
  }

  /** Gives the prefetched packages back, and takes no more, while no handler can start. */
  pause(paused: boolean): void {
    this.#paused = paused;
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
    if (!this.#attached || !this.#stream) return;
    if (this.context.nodes.hasBetter(this.#stream.connection)) return this.disconnect();
    this.leases.checkTimers(now);
    const unsettled = this.leases.unsettled();
    if (unsettled === 0) this.#progressAt = now;
    else if (now - this.#progressAt > STALL_MS) this.#credit.stalled(now - this.#progressAt);
    if (this.leases.creditWithheld && unsettled < this.context.settings.concurrency && !this.#paused) this.#setCredit();
    if (now - this.#pingedAt >= PING_MS) {
      this.#pingedAt = now;
      this.#request({ ping: {} });
    }
  }

  /** Connects if necessary, and sends everything that is due. */
  flush(now: number): void {
    if (this.finished) return;
    if (this.#attached) {
      if (this.#credit.adjust()) this.#setCredit();
      if (this.draining && !this.#drainSent) this.#send({ drain: {} });
      this.#drainSent = this.draining;
      for (const request of this.leases.requests(now)) this.#request(request);
    } else if (!this.#stream) {
      this.finished = this.#queues.size === 0 || (this.draining && this.leases.byFence.size === 0);
      if (this.finished) this.disconnect();
      else if (!this.#reconnect && !this.#suspended) this.#connect();
    }
  }

  #connect(): void {
    const { name, labels, maxInFlightBytes, concurrency } = this.context.settings;
    const connection = this.context.nodes.pick();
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
        queues: [...this.#queues],
        kinds: this.#kinds,
        labels,
        maxInFlight: this.#credit.value,
        maxInFlightBytes,
        concurrency,
        held: [...this.leases.byFence.values()].map(held),
        maxSilence: this.#linkSilence,
      },
    });
  }

  #send(request: WorkRequestInit): void {
    this.#stream?.call.write(encodeRequest("WorkerService/Work", { ...request, receivedFence: this.#receivedFence }));
  }

  /** Sends a message that the cluster answers. */
  #request(request: WorkRequestInit): void {
    this.#send(request);
    this.#stream?.call.expect(this.#retry.patience * (request.hello ? WELCOME_PATIENCE_FACTOR : 1));
  }

  #setCredit(): void {
    if (this.draining) return;
    const credit = this.#paused ? 0 : this.#credit.value;
    this.#send({ setCredit: { maxInFlight: credit } });
    this.leases.creditWithheld = false;
    this.leases.recall(this.leases.unsettled() - credit);
  }

  #receive(response: WorkResponse, bytes: Buffer, connection: Connection): void {
    const now = (this.#heardAt = performance.now());
    const { welcome, deliver, settled, recall, revoke, endOfWork, goaway, pong } = response;
    if (deliver) this.#deliver(deliver.deliveries, bytes, now);
    else if (settled)
      for (const { fence, status } of settled.outcomes) this.leases.answer(fence, itemError(status), now);
    else if (recall) this.leases.recall(recall.count);
    else if (revoke) for (const { fence } of revoke.held) this.leases.revoke(fence, revoke.reason);
    else if (endOfWork) this.#endedQueues.add(endOfWork.queue);
    else if (pong) this.#spread.report(pong.workers);
    else if (welcome) this.#welcome(welcome, connection, now);
    else if (goaway) this.#goaway(goaway, connection);
  }

  #welcome({ epoch, verdicts, sessionGrace }: Welcome, { addr }: Connection, now: number): void {
    this.#attached = this.#everAttached = true;
    this.#progressAt = now;
    this.#warnAt = WARN_AFTER_MS;
    this.#retry.reset();
    this.#spread.sessionGraceMs = sessionGrace ?? 0;
    this.#log("info", `connected to ${addr} for ${[...this.#queues].join(", ")} (epoch ${epoch})`);
    this.leases.resume(verdicts, now);
    if (this.#paused) this.#setCredit();
  }

  #deliver(deliveries: Delivery[], bytes: Buffer, now: number): void {
    // On a slow link, much of the lease may have passed while a large message was in transit.
    const late = bytes.length > BATCH_BYTES;
    const tickets = deliveries.map((delivery) => {
      this.#receivedFence = Math.max(this.#receivedFence, delivery.fence);
      this.#endedQueues.delete(delivery.package?.queue ?? "");
      return this.leases.add(delivery, late, now);
    });
    if (this.draining || this.#paused) this.leases.recall(Infinity);
    else this.context.notify({ type: "deliver", response: isolate(bytes), tickets });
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
    } else if (this.#isFatal(error, addr)) {
      return this.context.fail(error);
    } else if (
      error.reason === "QUEUE_NOT_FOUND" &&
      this.#everAttached &&
      this.#queues.delete(error.metadata.queue ?? "")
    ) {
      this.#log("warn", `queue ${error.metadata.queue} was deleted`);
    } else if (this.#retry.elapsed >= this.#warnAt) {
      this.#warnAt = this.#retry.elapsed + WARN_EVERY_MS;
      const awaited = error.reason === "QUEUE_NOT_FOUND" ? "the queue to be created" : "the cluster";
      this.#log("warn", `waiting for ${awaited}: ${error.message}`);
    }
    const pause = Math.max(this.#retry.after(error), this.#spread.pause() / (attached ? 1 : 3));
    this.#reconnect = setTimeout(() => {
      this.#reconnect = undefined;
      this.context.changed();
    }, pause);
  }

  #isFatal(error: WharfError, addr: string): boolean {
    if (FATAL.has(error.code) || this.#retry.elapsed >= this.context.settings.connectTimeout) return true;
    return error.reason === "TLS_FAILED" && !this.#everAttached && !this.#retry.allows(error, addr);
  }

  #log(level: Level, message: string): void {
    this.context.notify({ type: "log", level, message });
  }
}
