/**
 * Chooses the node for each call, by the rules of docs/reference/client-protocol.md: the leader once it has answered, and
 * otherwise the configured address (seed) that the latest search has found.
 *
 * Only the seeds are trusted to be the right cluster. Behind a tunnel, a leader hint can lead to another one. A hinted
 * address is therefore checked in the background before it is used, and every request to it names the expected cluster.
 */

import type { SecureContext } from "node:tls";
import { performance, setImmediate, sleep } from "../clock";
import { exposesToken, isAddress, type Config } from "../config";
import { clientError, type WharfError } from "../errors";
import type { GetStatusResponse, Rpcs } from "../generated/proto";
import { MAX_LONG_CALLS, MAX_TIMEOUT_FACTOR, TICK_MS } from "../limits";
import { EMPTY } from "../wire/fields";
import type { Metadata } from "../wire/status";
import { Connection, type Call, type ConnectionOwner } from "./connection";
import { acceptedFiles, credentialFile, tlsSource, tokenSource } from "./credentials";
import { search, STAGGER_MS, type Answer } from "./search";

const LEADER_KEY = "wharf-leader";
const CLUSTER_KEY = "wharf-cluster";
/** The pause before a leader that has failed is checked again. It doubles each time. */
const FIRST_RETRY_MS = 1_000;
const LONGEST_RETRY_MS = 30_000;
/** With few addresses, one that leads to a node without a leader is tried again, on a new connection. */
const CONNECTIONS_PER_SEARCH = 4;
/** A handshake that takes longer is replaced, within the default failover grace period. The server has the same limit. */
const HANDSHAKE_MS = 10_000;
/** The limit doubles up to this while the handshakes with an address time out. */
const LONGEST_HANDSHAKE_MS = 40_000;
const STATUS_PATIENCE_MS = 1_000;
const SLOW_STATUS_PATIENCE_MS = 12_000;

export class Nodes implements ConnectionOwner {
  readonly tlsContext: () => SecureContext | undefined;
  readonly silenceTimeout: number;
  readonly seeds: readonly string[];
  readonly token: () => string | undefined;
  /** The time over which a large fleet spreads its reconnects. Its searches are slower. */
  fleetWindowMs = 0;
  wasAccepted = false;
  /** Holds the seeds, the latest leader and the hints that are being checked. */
  readonly #connections = new Map<string, Connection>();
  /** Connections that close when their calls have ended: those that were replaced, and extra ones for long calls. */
  #retired: Connection[] = [];
  readonly #probing = new Set<string>();
  #cursor = 0;
  #mustSearch = true;
  /** If so, even the only address needs a search. */
  #maybeCutOff = false;
  /** Who waits for the search that is in progress. */
  #searchers: Set<() => void> | undefined;
  #cluster: string | undefined;
  #leader: string | undefined;
  #latestHint: string | undefined;
  readonly #checking = new Set<string>();
  #retry: { addr: string; pause: number; at: number } | undefined;
  readonly #silenceLimits = new Map<string, number>();
  readonly #handshakeLimits = new Map<string, number>();
  #probedTerm = 0;
  #closed = false;

  /** `hadSession` tells a worker's nodes whether the cluster has accepted this configuration before. */
  constructor(
    private readonly config: Config,
    private readonly hadSession: () => boolean = () => false,
  ) {
    this.seeds = config.addrs;
    this.silenceTimeout = config.silenceTimeout;
    this.tlsContext = tlsSource(config);
    this.token = tokenSource(config);
  }

  /** Call this before `pick`. If it returns true, wait for `resume`. */
  searching(resume: () => void): boolean {
    if (this.#closed || this.#leader !== undefined || !this.#mustSearch) return false;
    if (this.seeds.length === 1 && !this.#maybeCutOff) return false;
    if (!this.#searchers) {
      this.#searchers = new Set();
      void this.#search();
    }
    this.#searchers.add(resume);
    return true;
  }

  /** The connection to use now. A connected seed forwards calls while the leader's handshake is in progress. */
  pick(): Connection {
    this.#follow();
    const seed = this.seeds[this.#cursor]!;
    const best = this.connection(this.#leader ?? seed);
    const fallback = this.#connections.get(seed);
    return best.handshaking && fallback?.ready && fallback.usable ? fallback : best;
  }

  /** A connection to the same address with capacity for a stream or a wait. */
  forLongCall(main = this.pick()): Connection {
    if (main.calls < MAX_LONG_CALLS) return main;
    this.#retired = this.#retired.filter(({ calls }) => calls > 0);
    const spare = this.#retired.find((extra) => extra.main === main && extra.usable && extra.calls < MAX_LONG_CALLS);
    if (!spare) this.#retired.push(new Connection(main.addr, this, main));
    return spare ?? this.#retired.at(-1)!;
  }

  connection(addr: string): Connection {
    if (this.#closed) throw closedError();
    const old = this.#connections.get(addr);
    if (old?.usable === false) {
      this.#adaptHandshakeLimit(old);
      this.#drop(addr);
    }
    let connection = this.#connections.get(addr);
    if (!connection) this.#connections.set(addr, (connection = new Connection(addr, this)));
    return connection;
  }

  /** True if another node leads and is connected. Starts to connect to it if necessary. */
  hasBetter(connection: Connection): boolean {
    this.#follow();
    if (this.#closed || this.#leader === undefined || this.#leader === connection.addr) return false;
    return this.connection(this.#leader).ready;
  }

  silenceLimit({ addr }: Connection): number {
    return this.#silenceLimits.get(addr) ?? this.silenceTimeout;
  }

  handshakeLimit(addr: string): number {
    return this.#handshakeLimits.get(addr) ?? HANDSHAKE_MS;
  }

  close(): void {
    this.#closed = true;
    for (const connection of [...this.#connections.values(), ...this.#retired]) connection.destroy(closedError());
    this.#connections.clear();
  }

  requestMetadata({ addr }: Connection, token: string | undefined): Metadata {
    const metadata: Metadata = {};
    // A hinted address gets the token only once it has passed its check.
    if (token && (addr === this.#leader || this.seeds.includes(addr))) metadata.authorization = `Bearer ${token}`;
    if (this.#cluster && !this.seeds.includes(addr)) metadata[CLUSTER_KEY] = this.#cluster;
    return metadata;
  }

  learn({ addr }: Connection, metadata: Metadata): void {
    const cluster = metadata[CLUSTER_KEY]?.toString();
    if (cluster) {
      this.#silenceLimits.delete(addr);
      this.#handshakeLimits.delete(addr);
    }
    if (cluster && this.seeds.includes(addr)) this.#cluster = cluster;
    if (!cluster || cluster !== this.#cluster) return;
    const leader = metadata[LEADER_KEY]?.toString() ?? "";
    if (leader === addr && this.config.followLeader && this.seeds.includes(addr)) this.#setLeader(addr);
    else this.hint(leader);
  }

  /** A node says that `addr` leads. */
  hint(addr: string): void {
    if (!this.config.followLeader || this.#closed || !addr) return;
    this.#latestHint = addr;
    this.#follow();
  }

  failed(connection: Connection, error: WharfError): void {
    const { addr } = connection;
    if (this.#connections.get(addr) !== (connection.main ?? connection)) return; // a late report about a replaced connection
    this.#adaptHandshakeLimit(connection);
    const timedOut = error.code === "DEADLINE_EXCEEDED";
    // A node without a leader may be cut off, and the same address may lead to another one next time.
    const mayReachAnother = error.reason === "NO_LEADER" && !(connection.main ?? connection).hasOwnAddress;
    const broken = timedOut ? !connection.onlySlow : isConnectionFailure(error) || mayReachAnother;
    if (timedOut && broken && connection.ready) {
      const longest = MAX_TIMEOUT_FACTOR * this.silenceTimeout;
      this.#silenceLimits.set(addr, Math.min(2 * this.silenceLimit(connection), longest));
    }
    if (broken || (timedOut && addr === this.#leader)) this.#postpone(addr);
    if (broken) this.#drop(addr);
    // Such a node may also hold a call for longer than the call waits.
    if (error.reason === "NO_LEADER" || (timedOut && !broken && connection.ready)) this.#maybeCutOff = true;
    if (timedOut || error.code === "UNAVAILABLE") this.leave(addr);
  }

  /**
   * At a worker's start, an expired credential or a proxy's error page means a wrong configuration. Later, they most
   * likely mean a late renewal or a proxy that is being deployed, and giving up would abandon the running handlers.
   */
  isOutage(method: keyof Rpcs, { reason }: WharfError, trailers: Metadata): boolean {
    if (!this.hadSession()) return false;
    if (reason === "TOKEN_EXPIRED") return credentialFile(this.config) !== undefined;
    // A result or step that is too large for the proxy stays so, and must fail its package.
    return !("grpc-status" in trailers) && (reason !== "MESSAGE_TOO_LARGE" || method === "WorkerService/Work");
  }

  /** True if a credential that has worked has expired, and its file may be renewed late. */
  awaitsRenewal({ reason }: WharfError): boolean {
    const file = credentialFile(this.config);
    return reason === "TOKEN_EXPIRED" && file !== undefined && (this.wasAccepted || acceptedFiles.has(file));
  }

  /** A caller has stopped waiting for a response. The next call first checks that the node can serve it. */
  abandoned({ addr }: Connection): void {
    if (addr !== (this.#leader ?? this.seeds[this.#cursor])) return;
    this.#leader = undefined;
    this.#mustSearch = this.#maybeCutOff = true;
  }

  /** Uses another node next. */
  leave(addr: string): void {
    if (addr !== (this.#leader ?? this.seeds[this.#cursor])) return;
    this.#leader = undefined;
    this.#mustSearch = true;
    if (this.#leaderToTry() === addr) this.#latestHint = undefined; // a postponed one is checked again later
    if (this.seeds.includes(addr)) this.#cursor = (this.seeds.indexOf(addr) + 1) % this.seeds.length;
  }

  isDeposed(connection: Connection): boolean {
    if (this.hasBetter(connection)) return true;
    if (!this.config.followLeader) return false;
    for (const seed of this.seeds) {
      if (seed === connection.addr || this.#probing.has(seed)) continue;
      if (!this.#connections.get(seed)?.handshaking) void this.#probe(seed);
    }
    return false;
  }

  async #search(): Promise<void> {
    const [seeds, leader] = [this.seeds, this.#leaderToTry()];
    const addrs = [...seeds.slice(this.#cursor), ...seeds.slice(0, this.#cursor)];
    addrs.sort((a, b) => Number(b === leader) - Number(a === leader));
    const calls = new Map<string, Call>();
    let found: string | undefined = undefined;
    const ask = async (addr: string, tries = Math.floor(CONNECTIONS_PER_SEARCH / seeds.length)): Promise<Answer> => {
      const answer = await this.#status(addr, Infinity, (call) => calls.set(addr, call));
      if (!answer.status || answer.status.leader || tries <= 1 || found) return answer;
      if (hasOwnAddress(addr, answer.status)) return answer;
      this.#drop(addr);
      return ask(addr, tries - 1);
    };
    found = await search(addrs, STAGGER_MS + 3 * this.fleetWindowMs, ask);
    for (const [addr, call] of calls) {
      call.cancel();
      // An attempt to open a socket would keep the process alive.
      if (addr !== found && !this.#checking.has(addr) && this.#connections.get(addr)?.isOpening) this.#drop(addr);
    }
    this.#cursor = seeds.indexOf(found);
    this.#mustSearch = this.#maybeCutOff = false;
    this.#resumeSearchers();
    this.#searchers = undefined;
  }

  #resumeSearchers(): void {
    const searchers = [...(this.#searchers ?? [])];
    this.#searchers?.clear();
    for (const resume of searchers) setImmediate(resume);
  }

  /** Asks a seed who leads. A leader that is only slow is named again and keeps its calls. */
  async #probe(seed: string): Promise<void> {
    this.#probing.add(seed);
    const { status } = await this.#status(seed);
    this.#probing.delete(seed);
    if (!status || status.term < this.#probedTerm) return;
    this.#probedTerm = status.term;
    this.hint(status.leaderClientAddr);
  }

  #leaderToTry(): string | undefined {
    const addr = this.#latestHint;
    const isPostponed = this.#retry && this.#retry.addr === addr && performance.now() < this.#retry.at;
    return addr === this.#leader || isPostponed ? undefined : addr;
  }

  /** Checks the latest hint in the background, if that is due. */
  #follow(): void {
    const addr = this.#leaderToTry();
    if (!addr || this.#closed || this.#checking.has(addr)) return;
    if (this.seeds.includes(addr) || (this.#cluster && isAddress(addr) && !exposesToken(this.config, addr))) {
      void this.#check(addr);
    }
  }

  async #check(addr: string): Promise<void> {
    this.#checking.add(addr);
    let { status, error } = await this.#status(addr);
    const kept = this.#connections.get(addr);
    if (kept && error?.code === "DEADLINE_EXCEEDED") {
      // A pending call would keep the process alive.
      while (kept.handshaking) await sleep(TICK_MS);
      ({ status, error } = await this.#status(addr, SLOW_STATUS_PATIENCE_MS));
    }
    this.#checking.delete(addr);
    // A node of another cluster rejects the cluster id before it asks for credentials.
    const isSeed = this.seeds.includes(addr);
    const isLeader = status ? status.leader && status.clusterId === this.#cluster : error?.reason === "UNAUTHENTICATED";
    if (isLeader && addr === this.#latestHint) return this.#setLeader(addr);
    if (!isSeed && addr !== this.#leader) this.#drop(addr);
    this.#postpone(addr);
  }

  #status(addr: string, patience = STATUS_PATIENCE_MS, started?: (call: Call) => void): Promise<Answer> {
    return new Promise((resolve) => {
      if (this.#closed) return resolve({});
      let status: Answer["status"];
      const connection = this.connection(addr);
      const call = connection.open("ClusterService/GetStatus", {
        message: (response) => {
          status = response;
          connection.hasOwnAddress = hasOwnAddress(addr, response);
        },
        end: (error) => resolve({ status, error }),
      });
      call.patience = patience;
      call.write(EMPTY);
      call.closeSend();
      started?.(call);
    });
  }

  #setLeader(addr: string): void {
    if (this.#leader === addr && this.#latestHint === addr) return;
    this.#leader = this.#latestHint = addr;
    this.#resumeSearchers();
    for (const other of this.#connections.keys()) {
      if (other !== addr && !this.seeds.includes(other) && !this.#checking.has(other)) this.#drop(other);
    }
  }

  #adaptHandshakeLimit({ addr, handshakeExpired, handshakeMs }: Connection): void {
    if (handshakeExpired) this.#handshakeLimits.set(addr, Math.min(2 * handshakeMs, LONGEST_HANDSHAKE_MS));
  }

  #postpone(addr: string): void {
    const [now, previous] = [performance.now(), this.#retry?.addr === addr ? this.#retry : undefined];
    if (addr !== this.#latestHint || (previous && now < previous.at)) return;
    const pause = previous ? Math.min(2 * previous.pause, LONGEST_RETRY_MS) : FIRST_RETRY_MS;
    this.#retry = { addr, pause, at: now + pause };
  }

  #drop(addr: string): void {
    const connection = this.#connections.get(addr);
    if (!connection) return;
    connection.retire();
    this.#connections.delete(addr);
    this.#retired = [...this.#retired, connection].filter(({ calls }) => calls > 0);
  }
}

/** True if only the node that has answered advertises `addr`. A balancer's address has no such node, or several. */
function hasOwnAddress(addr: string, { members, node }: GetStatusResponse): boolean {
  const advertisers = members.filter(({ clientAddr }) => clientAddr === addr);
  return advertisers.length === 1 && advertisers[0]!.node === node;
}

/** True if the connection is at fault, as opposed to a node that answered with an error. */
function isConnectionFailure({ code, reason }: WharfError): boolean {
  return code === "UNAVAILABLE" && ["", "UNREACHABLE", "TLS_FAILED", "WRONG_CLUSTER"].includes(reason);
}

export function closedError(): WharfError {
  return clientError("the client is closed", "CANCELLED");
}
