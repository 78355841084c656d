/**
 * Chooses the node for each call: the leader if it is known, otherwise the configured addresses (seeds) in turn.
 *
 * Only the seeds are trusted to be the right cluster. Behind a tunnel, a leader hint can lead to another one. A hinted
 * address is therefore checked in the background before it is used, and every request to it names the expected cluster.
 */

import type { SecureContext } from "node:tls";
import { Metadata } from "@grpc/grpc-js";
import { exposesToken, isAddress, type Config } from "../config";
import { clientError, type WharfError } from "../errors";
import type { GetStatusResponse } from "../generated/proto";
import { EMPTY } from "../wire/fields";
import { Connection, type ConnectionOwner } from "./connection";
import { createTlsContext, tokenSource } from "./credentials";

const LEADER_KEY = "wharf-leader";
const CLUSTER_KEY = "wharf-cluster";
/** How long hints to a failed leader are ignored. An address that fails its check will probably never work. */
const AVOID_FAILED_MS = 1_000;
const AVOID_UNUSABLE_MS = 30_000;
const STATUS_PATIENCE_MS = 1_000;

export class Nodes implements ConnectionOwner {
  readonly tlsContext: SecureContext | undefined;
  readonly silenceTimeout: number;
  readonly seeds: readonly string[];
  readonly #token: () => string | undefined;
  /** Holds the seeds, the leader and the hint that is being checked. */
  readonly #connections = new Map<string, Connection>();
  /** Replaced connections that still have calls. */
  #retired: Connection[] = [];
  readonly #probing = new Set<string>();
  #cursor = 0;
  #cluster: string | undefined;
  #leader: string | undefined;
  #checking = false;
  #avoided: { addr: string; until: number } | undefined;
  #probedTerm = 0;
  #closed = false;

  constructor(private readonly config: Config) {
    this.seeds = config.addrs;
    this.silenceTimeout = config.silenceTimeout;
    this.tlsContext = createTlsContext(config);
    this.#token = tokenSource(config);
  }

  /** The connection to use now. */
  pick(): Connection {
    return this.connection(this.#leader ?? this.seeds[this.#cursor]!);
  }

  connection(addr: string): Connection {
    if (this.#closed) throw closedError();
    let connection = this.#connections.get(addr);
    if (!connection) this.#connections.set(addr, (connection = new Connection(addr, this)));
    return connection;
  }

  /** True if the leader is known and is another node. */
  hasBetter(connection: Connection): boolean {
    return this.#leader !== undefined && this.#leader !== connection.addr;
  }

  close(): void {
    this.#closed = true;
    for (const connection of [...this.#connections.values(), ...this.#retired]) connection.destroy(closedError());
    this.#connections.clear();
  }

  requestMetadata({ addr }: Connection): Metadata {
    const metadata = new Metadata();
    // A hinted address gets the token only once it has passed its check.
    const token = (addr === this.#leader || this.seeds.includes(addr)) && this.#token();
    if (token) metadata.set("authorization", `Bearer ${token}`);
    if (this.#cluster && !this.seeds.includes(addr)) metadata.set(CLUSTER_KEY, this.#cluster);
    return metadata;
  }

  learn({ addr }: Connection, metadata: Metadata): void {
    const cluster = metadata.get(CLUSTER_KEY)[0]?.toString();
    if (cluster && this.seeds.includes(addr)) this.#cluster = cluster;
    if (cluster && cluster === this.#cluster) this.hint(metadata.get(LEADER_KEY)[0]?.toString() ?? "");
  }

  /** A node says that `addr` leads. */
  hint(addr: string): void {
    if (!this.config.followLeader || this.#closed || addr === this.#leader || !isAddress(addr)) return;
    if (this.#avoided?.addr === addr && performance.now() < this.#avoided.until) return;
    if (this.seeds.includes(addr)) this.#setLeader(addr);
    else if (this.#cluster && !this.#checking && !exposesToken(this.config, addr)) void this.#check(addr);
  }

  failed(connection: Connection, error: WharfError): void {
    const { addr } = connection;
    if (this.#connections.get(addr) !== connection) return; // a late report about a replaced connection
    const broken = isConnectionFailure(error);
    if (broken) this.#drop(addr);
    if (broken && addr === this.#leader) this.#avoid(addr, AVOID_FAILED_MS);
    if (broken || error.code === "UNAVAILABLE") this.leave(addr);
  }

  /** Uses another node next. */
  leave(addr: string): void {
    if (this.#leader === addr) this.#setLeader(undefined);
    if (this.seeds[this.#cursor] === addr) this.#cursor = (this.#cursor + 1) % this.seeds.length;
  }

  isDeposed(connection: Connection): boolean {
    if (this.hasBetter(connection)) return true;
    if (!this.config.followLeader) return false;
    for (const seed of this.seeds) if (seed !== connection.addr && !this.#probing.has(seed)) void this.#probe(seed);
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
    this.#checking = true;
    const { status, error } = await this.#status(addr);
    this.#checking = false;
    // A node of another cluster rejects the cluster id before it asks for credentials.
    if (status?.clusterId === this.#cluster || error?.reason === "UNAUTHENTICATED") return this.#setLeader(addr);
    this.#drop(addr);
    this.#avoid(addr, AVOID_UNUSABLE_MS);
  }

  #status(addr: string): Promise<{ status?: GetStatusResponse; error?: WharfError }> {
    return new Promise((resolve) => {
      if (this.#closed) return resolve({});
      let status: GetStatusResponse | undefined;
      const call = this.connection(addr).open("ClusterService/GetStatus", {
        message: (response) => (status = response),
        end: (error) => resolve({ status, error }),
      });
      call.patience = STATUS_PATIENCE_MS;
      call.write(EMPTY);
      call.closeSend();
    });
  }

  #setLeader(addr: string | undefined): void {
    if (this.#leader && this.#leader !== addr && !this.seeds.includes(this.#leader)) this.#drop(this.#leader);
    this.#leader = addr;
  }

  #avoid(addr: string, ms: number): void {
    this.#avoided = { addr, until: performance.now() + ms };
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
  if (code === "DEADLINE_EXCEEDED") return true;
  return code === "UNAVAILABLE" && ["", "UNREACHABLE", "TLS_FAILED", "WRONG_CLUSTER"].includes(reason);
}

export function closedError(): WharfError {
  return clientError("the client is closed", "CANCELLED");
}
