/**
 * A connection to one node, and the liveness checks of its calls.
 *
 * Silence is counted in timer ticks, not by the clock, so a blocked event loop is never blamed on the node. Arriving
 * bytes reset it, and unanswered uploads extend its limit, so a slow link is never mistaken for a dead one.
 *
 * After a leader change, a node can have thousands of TLS handshakes queued. A call that times out moves to another node,
 * but the connection stays open unless it is broken, because a new one would start at the end of that queue.
 */

import type { SecureContext } from "node:tls";
import { clearInterval, performance, setInterval } from "../clock";
import { createError, deadlineError, unreachable, type WharfError } from "../errors";
import { RPCS, type Rpcs } from "../generated/proto";
import { SLOW_LINK_BYTES_PER_MS, TICK_MS } from "../limits";
import { decode, type Read } from "../wire/fields";
import type { Metadata } from "../wire/status";
import { Channel } from "./channel";
import { Stream, undecodable } from "./stream";

/** More bytes than this in one tick are part of a message, not only HTTP/2 pings. */
const PROGRESS_BYTES = 256;
/** After this long without an expected response, the other nodes are asked who leads. */
const PROBE_AFTER_MS = 300;
/** A response that takes longer than an election suggests overload, so only this share of the ticks probe. */
const ELECTION_MS = 3_000;
const LATE_PROBE_SHARE = 0.1;
/** Replaces the server's default deadline of 10 seconds. The SDK enforces the caller's timeout itself. */
const NO_SERVER_DEADLINE = "24H";

/** What a connection needs from, and reports to, the set of nodes. */
export interface ConnectionOwner {
  tlsContext(): SecureContext | undefined;
  token(): string | undefined;
  readonly silenceTimeout: number;
  /** Set once a call has had a response other than an error. */
  wasAccepted: boolean;
  /** `silenceTimeout`, or more if earlier connections to this node have exceeded it. */
  silenceLimit(connection: Connection): number;
  /** The time limit for the handshake of a new connection. */
  handshakeLimit(addr: string): number;
  requestMetadata(connection: Connection, token: string | undefined): Metadata;
  learn(connection: Connection, metadata: Metadata): void;
  failed(connection: Connection, error: WharfError): void;
  /** True if the error that has ended a call counts as an outage, whatever its code. */
  isOutage(method: keyof Rpcs, error: WharfError, trailers: Metadata): boolean;
  /** Called while a response is overdue. Returns true if another node is known to lead. */
  isDeposed(connection: Connection): boolean;
}

export interface CallListener<Response> {
  message(response: Response, bytes: Buffer): void;
  /** Called once, unless the call is cancelled. `error` is undefined for the status OK. */
  end(error: WharfError | undefined): void;
}

export class Connection {
  /** When part of a large message last arrived. */
  progressAt = 0;
  /** Only this node advertises the address, so a new connection would reach it again. */
  hasOwnAddress = false;
  readonly handshakeMs: number;
  readonly #tlsContext: SecureContext | undefined;
  readonly #channel: Channel;
  readonly #calls = new Set<Call>();
  #timer: NodeJS.Timeout | undefined;
  #bytesRead = 0;
  #silentMs = 0;
  #sincePingMs = 0;
  #retired: boolean;

  /** Starts to connect. With `main`, this is an extra connection for long calls, which closes after them. */
  constructor(
    readonly addr: string,
    private readonly owner: ConnectionOwner,
    readonly main?: Connection,
  ) {
    this.#retired = main !== undefined;
    this.handshakeMs = main?.handshakeMs ?? owner.handshakeLimit(addr);
    this.#tlsContext = owner.tlsContext();
    this.#channel = new Channel(addr, this.#tlsContext, {
      ready: (session) => this.#calls.forEach((call) => call.stream.start(session)),
      failed: (error) => this.#fail(error),
    });
  }

  /** True if requests are being sent, as opposed to waiting for the connection to be established. */
  get ready(): boolean {
    return this.#channel.session !== undefined;
  }

  /** False if new calls need a new connection, because this one has closed, is stuck or has old certificates. */
  get usable(): boolean {
    const isStuck = !this.ready && !this.isOpening && !this.handshaking;
    return !this.#channel.closed && !isStuck && this.#tlsContext === this.owner.tlsContext();
  }

  /** True if the node has accepted the socket, and can still be expected to finish the TLS and HTTP/2 handshakes. */
  get handshaking(): boolean {
    const { connectedAt, closed } = this.#channel;
    return !this.ready && !closed && connectedAt !== undefined && performance.now() - connectedAt < this.handshakeMs;
  }

  /** True if the node has accepted the socket and kept it open, but has not finished the handshakes in time. */
  get handshakeExpired(): boolean {
    return !this.ready && !this.isOpening && !this.#channel.closed && !this.handshaking;
  }

  /** True if the connection is worth keeping after a call has timed out. Two missed pings mean that it is not. */
  get onlySlow(): boolean {
    return this.ready ? this.#silentMs <= (this.owner.silenceLimit(this) * 2) / 3 : this.handshaking;
  }

  /** True if the node has not accepted the socket yet. */
  get isOpening(): boolean {
    return this.#channel.connectedAt === undefined;
  }

  get calls(): number {
    return this.#calls.size;
  }

  /** Starts a call of any type. On the wire, a unary call is a stream with one message each way. */
  open<M extends keyof Rpcs>(method: M, listener: CallListener<Rpcs[M]["response"]>, lengthy = false): Call {
    const token = this.owner.token();
    const headers: Metadata = { ":path": `/wharf.v1.${method}`, ...this.owner.requestMetadata(this, token) };
    if (lengthy) headers["grpc-timeout"] = NO_SERVER_DEADLINE;
    const read: Read<Rpcs[M]["response"]> = RPCS[method].read;
    const stream = new Stream(this.addr, headers, {
      headers: (metadata) => this.owner.learn(this, metadata),
      message: (bytes) => {
        call.stalledMs = 0;
        let response;
        try {
          response = decode(read, bytes);
        } catch {
          return call.finish(undecodable(this.addr));
        }
        this.owner.wasAccepted = true;
        listener.message(response, bytes);
      },
      end: (error, trailers) => {
        if (error && this.owner.isOutage(method, error, trailers)) error = asUnavailable(error);
        if (error) this.owner.failed(this, error);
        this.owner.learn(this, trailers);
        call.finish(call.unlessRenewed(error));
      },
    });
    const call: Call = new Call(
      stream,
      (error) => listener.end(error),
      () => this.#remove(call),
      () => token !== this.owner.token() || this.#tlsContext !== this.owner.tlsContext(),
    );
    if (this.#channel.session) stream.start(this.#channel.session);
    this.#calls.add(call);
    this.#timer ??= setInterval(() => this.#tick(), TICK_MS);
    return call;
  }

  /** Closes the connection once its calls have ended. */
  retire(): void {
    this.#retired = true;
    if (this.#calls.size > 0) return;
    clearInterval(this.#timer);
    this.#channel.close();
  }

  /** Ends all calls with `error` and closes the connection. */
  destroy(error: WharfError): void {
    this.retire();
    for (const call of [...this.#calls]) call.finish(error);
  }

  #remove(call: Call): void {
    this.#calls.delete(call);
    if (this.#calls.size > 0) return;
    clearInterval(this.#timer);
    this.#timer = undefined;
    if (!this.ready) this.#silentMs = 0;
    if (this.#retired) this.retire();
  }

  #fail(error: WharfError): void {
    this.owner.failed(this, error);
    this.destroy(error);
  }

  #tick(): void {
    this.#sincePingMs += TICK_MS;
    if (this.#sincePingMs >= this.owner.silenceTimeout / 3) {
      this.#sincePingMs = 0;
      this.#channel.ping();
    }
    const received = this.#channel.bytesRead - this.#bytesRead;
    this.#bytesRead += received;
    if (received > PROGRESS_BYTES) this.progressAt = performance.now();
    this.#silentMs = received > 0 ? 0 : this.#silentMs + TICK_MS;

    let uploadMs = 0;
    if (this.ready) for (const call of this.#calls) uploadMs += call.unansweredBytes / SLOW_LINK_BYTES_PER_MS;
    const limit = this.ready ? this.owner.silenceLimit(this) : this.owner.silenceTimeout;
    const connected = this.#channel.connectedAt !== undefined;
    const handshakeExpired = connected && !this.ready && !this.handshaking;
    if (handshakeExpired || this.#silentMs > limit + uploadMs) {
      if (this.handshaking) return this.#abandonHandshakeWaiters();
      const message = handshakeExpired
        ? `${this.addr} did not finish the handshake within ${this.handshakeMs} ms`
        : `${this.addr} sent nothing for ${this.#silentMs} ms`;
      return this.#fail(connected ? deadlineError(message, this.ready) : unreachable(message));
    }
    for (const call of [...this.#calls]) {
      call.stalledMs = received > PROGRESS_BYTES || call.patience === Infinity ? 0 : call.stalledMs + TICK_MS;
      if (call.stalledMs > call.patience + uploadMs) this.#abandon(call, `did not respond for ${call.stalledMs} ms`);
      else if (call.expectsLeader && isProbeDue(call) && this.owner.isDeposed(this)) {
        this.#abandon(call, "is silent, and another node leads");
      }
    }
  }

  #abandonHandshakeWaiters(): void {
    const problem = `did not finish the handshake within ${this.#silentMs} ms`;
    for (const call of [...this.#calls]) this.#abandon(call, problem);
  }

  #abandon(call: Call, problem: string): void {
    const error = deadlineError(`${this.addr} ${problem}`, this.ready);
    this.owner.failed(this, error);
    call.finish(error);
  }
}

function asUnavailable(error: WharfError): WharfError {
  return createError({ ...error.toJSON(), code: "UNAVAILABLE" });
}

function isProbeDue({ stalledMs }: Call): boolean {
  return stalledMs > PROBE_AFTER_MS && (stalledMs <= ELECTION_MS || Math.random() < LATE_PROBE_SHARE);
}

/** One call in progress. Its user keeps the liveness fields current. */
export class Call {
  /** How long the next response may take, in milliseconds. */
  patience = Infinity;
  /** If true, the call ends early when its node is silent and another node leads. */
  expectsLeader = false;
  /** Bytes written that the node may not have received yet. */
  unansweredBytes = 0;
  stalledMs = 0;
  #ended = false;

  constructor(
    readonly stream: Stream,
    private readonly onEnd: (error: WharfError | undefined) => void,
    private readonly unregister: () => void,
    private readonly credentialsChanged: () => boolean,
  ) {}

  /** Makes an authentication error transient if the credentials have been replaced since the call started. */
  unlessRenewed(error: WharfError | undefined): WharfError | undefined {
    return error?.code === "UNAUTHENTICATED" && this.credentialsChanged() ? asUnavailable(error) : error;
  }

  write(message: Buffer): void {
    this.unansweredBytes += message.length;
    if (!this.#ended) this.stream.write(message);
  }

  /** From now on, a response from the leader is due within `patience` milliseconds. */
  expect(patience: number): void {
    this.patience = patience;
    this.expectsLeader = true;
  }

  /** No response is due. */
  relax(): void {
    this.patience = Infinity;
    this.expectsLeader = false;
    this.unansweredBytes = 0;
  }

  /** Tells the node that no more requests follow. */
  closeSend(): void {
    this.stream.closeSend();
  }

  pause(): void {
    this.stream.pause();
  }

  resume(): void {
    this.stream.resume();
  }

  /** Ends the call without notifying its listener. */
  cancel(): void {
    if (this.#ended) return;
    this.#ended = true;
    this.stream.cancel();
    this.unregister();
  }

  /** Ends the call and notifies its listener. */
  finish(error: WharfError | undefined): void {
    if (this.#ended) return;
    this.cancel();
    this.onEnd(error);
  }
}
