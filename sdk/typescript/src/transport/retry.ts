import { isTransient, type WharfError } from "../errors";
import { Backoff } from "./backoff";
import type { Nodes } from "./nodes";

/** Decides whether and when to try again after consecutive failures. */
export class Retry extends Backoff {
  readonly #tlsFailures = new Set<string>();

  constructor(private readonly nodes: Nodes) {
    super();
  }

  override reset(): void {
    super.reset();
    this.#tlsFailures.clear();
  }

  /** True if another attempt can help. One node with a bad certificate is an outage, but all are a misconfiguration. */
  allows(error: WharfError, addr: string): boolean {
    if (error.reason !== "TLS_FAILED") return isTransient(error);
    this.#tlsFailures.add(addr);
    return !this.nodes.seeds.every((seed) => this.#tlsFailures.has(seed));
  }
}
