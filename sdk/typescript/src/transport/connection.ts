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
import * as grpc from "@grpc/grpc-js";
import { hostOf } from "../config";
import { createError, deadlineError, type WharfError } from "../errors";
import { RPCS, type Rpcs } from "../generated/proto";
import { MAX_MESSAGE_BYTES, MAX_TIMER_MS, SLOW_LINK_BYTES_PER_MS, TICK_MS } from "../limits";
import { decode, type Read } from "../wire/fields";
import { callError } from "../wire/status";
import { SocketCredentials } from "./credentials";

/** More bytes than this in one tick are part of a message, not only HTTP/2 pings. */
const PROGRESS_BYTES = 256;
/** After this long without an expected response, the other nodes are asked who leads. */
const PROBE_AFTER_MS = 300;
/** A response that takes longer than an election suggests overload, so only this share of the ticks probe. */
const ELECTION_MS = 3_000;
const LATE_PROBE_SHARE = 0.1;
/** A handshake that takes longer is replaced, within the default failover grace period. The server has the same limit. */
const HANDSHAKE_MS = 10_000;
const WINDOW_BYTES = 8 << 20;
/** Replaces the server's default deadline of 10 seconds. The SDK enforces the caller's timeout itself. */
const NO_SERVER_DEADLINE = "24H";
const NEVER_SENT = /^(No connection established|Name resolution failed)/;

/** What a connection needs from, and reports to, the set of nodes. */
export interface ConnectionOwner {
  readonly tlsContext: SecureContext | undefined;
  readonly silenceTimeout: number;
  /** `silenceTimeout`, or more if earlier connections to this node have exceeded it. */
  silenceLimit(connection: Connection): number;
  requestMetadata(connection: Connection): grpc.Metadata;
  learn(connection: Connection, metadata: grpc.Metadata): void;
  failed(connection: Connection, error: WharfError): void;
  /** Called while a response is overdue. Returns true if another node is known to lead. */
  isDeposed(connection: Connection): boolean;
}

export interface CallListener<Response> {
  message(response: Response, bytes: Buffer): void;
  /** Called once, unless the call is cancelled. `error` is undefined for the status OK. */
  end(error: WharfError | undefined): void;
}

const identity = (bytes: Buffer): Buffer => bytes;

export class Connection {
  readonly #client: grpc.Client;
  readonly #credentials: SocketCredentials;
  readonly #calls = new Set<Call>();
  #timer: NodeJS.Timeout | undefined;
  #bytesRead = 0;
  #silentMs = 0;
  #retired = false;
  #everReady = false;

  constructor(
    readonly addr: string,
    private readonly owner: ConnectionOwner,
  ) {
    this.#credentials = new SocketCredentials(hostOf(addr), owner.tlsContext);
    this.#client = new grpc.Client(`dns:${addr}`, this.#credentials, {
      "grpc.max_receive_message_length": MAX_MESSAGE_BYTES,
      "grpc-node.flow_control_window": WINDOW_BYTES,
      // The pings only make an idle node send bytes. Their acknowledgements can wait behind a large message.
      "grpc.keepalive_time_ms": Math.min(Math.ceil(owner.silenceTimeout / 3), MAX_TIMER_MS),
      "grpc.keepalive_timeout_ms": MAX_TIMER_MS,
      "grpc.use_local_subchannel_pool": 1,
      "grpc.enable_retries": 0,
      "grpc.enable_channelz": 0,
      "grpc.enable_http_proxy": 0,
      "grpc.service_config_disable_resolution": 1,
    });
  }

  /** True if requests are being sent, as opposed to waiting for the connection to be established. */
  get ready(): boolean {
    return this.#client.getChannel().getConnectivityState(false) === grpc.connectivityState.READY;
  }

  /** True if the node has accepted the socket, and can still be expected to finish the TLS and HTTP/2 handshakes. */
  get handshaking(): boolean {
    return this.#awaitsHandshake && performance.now() - this.#credentials.connectedAt < HANDSHAKE_MS;
  }

  get #awaitsHandshake(): boolean {
    return (
      this.#client.getChannel().getConnectivityState(false) === grpc.connectivityState.CONNECTING &&
      this.#credentials.socket?.destroyed === false
    );
  }

  /** True if the connection is worth keeping after a call has timed out. Two missed pings mean that it is not. */
  get onlySlow(): boolean {
    return this.ready ? this.#silentMs <= (this.owner.silenceLimit(this) * 2) / 3 : this.handshaking;
  }

  /** Starts to connect without a call. */
  connect(): void {
    this.#client.getChannel().getConnectivityState(true);
  }

  get idle(): boolean {
    return this.#calls.size === 0;
  }

  /** Starts a call of any type. On the wire, a unary call is a stream with one message each way. */
  open<M extends keyof Rpcs>(method: M, listener: CallListener<Rpcs[M]["response"]>, lengthy = false): Call {
    const metadata = this.owner.requestMetadata(this);
    if (lengthy) metadata.set("grpc-timeout", NO_SERVER_DEADLINE);
    const stream = this.#client.makeBidiStreamRequest(`/wharf.v1.${method}`, identity, identity, metadata);
    const call = new Call(
      stream,
      (error) => listener.end(error),
      () => this.#remove(call),
    );
    const read: Read<Rpcs[M]["response"]> = RPCS[method].read;
    let status: grpc.StatusObject | undefined;
    stream.on("metadata", (headers: grpc.Metadata) => this.owner.learn(this, headers));
    stream.on("data", (bytes: Buffer) => {
      if (!this.#calls.has(call)) return;
      call.stalledMs = 0;
      let response;
      try {
        response = decode(read, bytes);
      } catch {
        const message = `${this.addr} sent a response that cannot be decoded`;
        return call.finish(createError({ code: "INTERNAL", reason: "CLIENT", message, outcomeUnknown: true }));
      }
      listener.message(response, bytes);
    });
    stream.on("error", () => {}); // the status reports it too
    stream.on("status", (received: grpc.StatusObject) => (status = received));
    // Unlike the status, this event comes after the last message.
    stream.on("end", () => {
      if (!this.#calls.has(call) || !status) return;
      const error = status.code === grpc.status.OK ? undefined : this.#errorOf(status);
      if (error) this.owner.failed(this, error);
      this.owner.learn(this, status.metadata);
      call.finish(error);
    });
    this.#calls.add(call);
    this.#timer ??= setInterval(() => this.#tick(), TICK_MS);
    return call;
  }

  /** Closes the connection once its calls have ended. */
  retire(): void {
    this.#retired = true;
    if (this.#calls.size > 0) return;
    clearInterval(this.#timer);
    this.#client.close();
    this.#credentials.socket?.destroy();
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

  #errorOf(status: grpc.StatusObject): WharfError {
    const { tlsFailure, socket } = this.#credentials;
    if (status.code !== grpc.status.UNAVAILABLE || !NEVER_SENT.test(status.details))
      return callError(status, this.addr);
    if (tlsFailure) {
      return createError({
        code: "UNAVAILABLE",
        reason: "TLS_FAILED",
        message: `TLS with ${this.addr} failed: ${tlsFailure}`,
      });
    }
    const cause = status.details.replace(/^.*?Last error: (Error: )?|\.? Resolution note:.*$| \(\d{4}-[^)]*\)/gs, "");
    const hint =
      socket && !this.#everReady && !this.owner.tlsContext ? "; if the port uses TLS, set ca (WHARF_CA)" : "";
    return unreachable(`cannot connect to ${this.addr}: ${cause}${hint}`);
  }

  #tick(): void {
    const bytesRead = this.#credentials.socket?.bytesRead ?? 0;
    const received = Math.abs(bytesRead - this.#bytesRead); // a new socket starts at 0
    this.#bytesRead = bytesRead;
    this.#everReady ||= this.ready;
    this.#silentMs = received > 0 ? 0 : this.#silentMs + TICK_MS;

    let uploadMs = 0;
    if (this.#everReady) for (const call of this.#calls) uploadMs += call.unansweredBytes / SLOW_LINK_BYTES_PER_MS;
    const limit = this.ready ? this.owner.silenceLimit(this) : this.owner.silenceTimeout;
    const handshakeExpired = !this.#everReady && this.#awaitsHandshake && !this.handshaking;
    if (handshakeExpired || this.#silentMs > limit + uploadMs) {
      if (this.handshaking) return this.#abandonHandshakeWaiters();
      const message = handshakeExpired
        ? `${this.addr} did not finish the handshake within ${HANDSHAKE_MS} ms`
        : `${this.addr} sent nothing for ${this.#silentMs} ms`;
      const error = this.#credentials.socket ? deadlineError(message, true) : unreachable(message);
      this.owner.failed(this, error);
      return this.destroy(error);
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
    // With a later socket, the call may have been sent on an earlier one.
    const neverSent = this.handshaking && this.#credentials.sockets === 1;
    const error = deadlineError(`${this.addr} ${problem}`, !neverSent);
    this.owner.failed(this, error);
    call.finish(error);
  }
}

function isProbeDue({ stalledMs }: Call): boolean {
  return stalledMs > PROBE_AFTER_MS && (stalledMs <= ELECTION_MS || Math.random() < LATE_PROBE_SHARE);
}

export function unreachable(message: string): WharfError {
  return createError({ code: "UNAVAILABLE", reason: "UNREACHABLE", message });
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
    private readonly stream: grpc.ClientDuplexStream<Buffer, Buffer>,
    private readonly onEnd: (error: WharfError | undefined) => void,
    private readonly unregister: () => void,
  ) {}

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
    this.stream.end();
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
    this.stream.resume();
    this.unregister();
  }

  /** Ends the call and notifies its listener. */
  finish(error: WharfError | undefined): void {
    if (this.#ended) return;
    this.cancel();
    this.onEnd(error);
  }
}
