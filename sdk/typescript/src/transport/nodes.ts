/**
 * Chooses the node for each call: the leader if it is known, otherwise the configured addresses (seeds) in turn.
 *
 * Only the seeds are trusted to be the right cluster. Behind a tunnel, a leader hint can lead to another one. A hinted
 * address is therefore checked in the background before it is used, and every request to it names the expected cluster.
 */

import type { SecureContext } from "node:tls";
import { performance, sleep } from "../clock";
import { exposesToken, isAddress, type Config } from "../config";
import { clientError, type WharfError } from "../errors";
import type { GetStatusResponse } from "../generated/proto";
import { MAX_TIMEOUT_FACTOR, TICK_MS } from "../limits";
import { EMPTY } from "../wire/fields";
import type { Metadata } from "../wire/status";
import { Connection, type ConnectionOwner } from "./connection";
import { tlsSource, tokenSource } from "./credentials";

const LEADER_KEY = "wharf-leader";
const CLUSTER_KEY = "wharf-cluster";
/** How long a failed node is passed over. An address that fails its check will probably never work. */
const AVOID_FAILED_MS = 1_000;
const AVOID_UNUSABLE_MS = 30_000;
const STATUS_PATIENCE_MS = 1_000;
const SLOW_STATUS_PATIENCE_MS = 12_000;

export class Nodes implements ConnectionOwner {
  readonly tlsContext: () => SecureContext | undefined;
  readonly silenceTimeout: number;
  readonly seeds: readonly string[];
  readonly token: () => string | undefined;
  /** Holds the seeds, the latest leader and the hints that are being checked. */
  readonly #connections = new Map<string, Connection>();
  /** Replaced connections that still have calls. */
  #retired: Connection[] = [];
  readonly #probing = new Set<string>();
  #cursor = 0;
  #cluster: string | undefined;
  #leader: string | undefined;
  #latestHint: string | undefined;
  readonly #checking = new Set<string>();
  readonly #avoidedUntil = new Map<string, number>();
  readonly #silenceLimits = new Map<string, number>();
  #probedTerm = 0;
  #closed = false;

  constructor(private readonly config: Config) {
    this.seeds = config.addrs;
    this.silenceTimeout = config.silenceTimeout;
    this.tlsContext = tlsSource(config);
    this.token = tokenSource(config);
  }

  /** The connection to use now. A connected seed forwards calls while the leader's handshake is in progress. */
  pick(): Connection {
    const seed = this.seeds[this.#cursor]!;
    const best = this.connection(this.#leader ?? seed);
    const fallback = this.#connections.get(seed);
    return best.handshaking && fallback?.ready && fallback.usable ? fallback : best;
  }

  connection(addr: string): Connection {
    if (this.#closed) throw closedError();
    if (this.#connections.get(addr)?.usable === false) this.#drop(addr);
    let connection = this.#connections.get(addr);
    if (!connection) this.#connections.set(addr, (connection = new Connection(addr, this)));
    return connection;
  }

  /** True if another node leads and is connected. Starts to connect to it if necessary. */
  hasBetter(connection: Connection): boolean {
    if (this.#closed || this.#leader === undefined || this.#leader === connection.addr) return false;
    return this.connection(this.#leader).ready;
  }

  silenceLimit({ addr }: Connection): number {
    return this.#silenceLimits.get(addr) ?? this.silenceTimeout;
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
    if (cluster) this.#silenceLimits.delete(addr);
    if (cluster && this.seeds.includes(addr)) this.#cluster = cluster;
    if (cluster && cluster === this.#cluster) this.hint(metadata[LEADER_KEY]?.toString() ?? "");
  }

  /** A node says that `addr` leads. */
  hint(addr: string): void {
    if (!this.config.followLeader || this.#closed || !addr) return;
    this.#latestHint = addr;
    if (addr === this.#leader || !isAddress(addr) || this.#isAvoided(addr)) return;
    if (this.seeds.includes(addr)) this.#setLeader(addr);
    else if (this.#cluster && !this.#checking.has(addr) && !exposesToken(this.config, addr)) void this.#check(addr);
  }

  failed(connection: Connection, error: WharfError): void {
    const { addr } = connection;
    if (this.#connections.get(addr) !== connection) return; // a late report about a replaced connection
    const timedOut = error.code === "DEADLINE_EXCEEDED";
    const broken = timedOut ? !connection.onlySlow : isConnectionFailure(error);
    if (timedOut && broken && connection.ready) {
      const longest = MAX_TIMEOUT_FACTOR * this.silenceTimeout;
      this.#silenceLimits.set(addr, Math.min(2 * this.silenceLimit(connection), longest));
    }
    if (broken || (timedOut && addr === this.#leader && connection.ready)) this.#avoid(addr, AVOID_FAILED_MS);
    if (broken) this.#drop(addr);
    if (timedOut || error.code === "UNAVAILABLE") this.leave(addr);
  }

  /** Uses another node next. */
  leave(addr: string): void {
    if (this.#leader === addr) this.#leader = undefined;
    if (this.seeds[this.#cursor] !== addr) return;
    const turns = this.seeds.map((_, step) => (this.#cursor + step + 1) % this.seeds.length);
    this.#cursor = turns.find((turn) => !this.#isAvoided(this.seeds[turn]!)) ?? turns[0]!;
  }

  isDeposed(connection: Connection): boolean {
    if (this.hasBetter(connection)) return true;
    if (!this.config.followLeader) return false;
    for (const seed of this.seeds) {
      if (seed === connection.addr || this.#probing.has(seed) || this.#isAvoided(seed)) continue;
      if (!this.#connections.get(seed)?.handshaking) void this.#probe(seed);
    }
    return false;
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
    if (status?.clusterId !== this.#cluster && error?.reason !== "UNAUTHENTICATED") {
      this.#drop(addr);
      this.#avoid(addr, AVOID_UNUSABLE_MS);
    } else if (addr === this.#latestHint) {
      this.#setLeader(addr);
    }
  }

  #status(addr: string, patience = STATUS_PATIENCE_MS): Promise<{ status?: GetStatusResponse; error?: WharfError }> {
    return new Promise((resolve) => {
      if (this.#closed) return resolve({});
      let status: GetStatusResponse | undefined;
      const call = this.connection(addr).open("ClusterService/GetStatus", {
        message: (response) => (status = response),
        end: (error) => resolve({ status, error }),
      });
      call.patience = patience;
      call.write(EMPTY);
      call.closeSend();
    });
  }

  #setLeader(addr: string): void {
    this.#leader = addr;
    for (const other of this.#connections.keys()) {
      if (other !== addr && !this.seeds.includes(other) && !this.#checking.has(other)) this.#drop(other);
    }
  }

  #avoid(addr: string, ms: number): void {
    for (const other of this.#avoidedUntil.keys()) if (!this.#isAvoided(other)) this.#avoidedUntil.delete(other);
    this.#avoidedUntil.set(addr, performance.now() + ms);
  }

  #isAvoided(addr: string): boolean {
    return performance.now() < (this.#avoidedUntil.get(addr) ?? 0);
  }

  #drop(addr: string): void {
    const connection = this.#connections.get(addr);
    if (!connection) return;
    connection.retire();
    this.#connections.delete(addr);
    this.#retired = [...this.#retired, connection].filter(({ idle }) => !idle);
  }
}

/** True if the connection is at fault, as opposed to a node that answered with an error. */
function isConnectionFailure({ code, reason }: WharfError): boolean {
  return code === "UNAVAILABLE" && ["", "UNREACHABLE", "TLS_FAILED", "WRONG_CLUSTER"].includes(reason);
}

export function closedError(): WharfError {
  return clientError("the client is closed", "CANCELLED");
}
