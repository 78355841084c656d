/** A sealed queue cannot end while a partial batch is leased, so the worker asks whether to stop waiting. */

import type { WharfError } from "../errors";
import type { Nodes } from "../transport/nodes";
import { READ, unary } from "../transport/unary";

const POLL_MS = 1_000;

export class SealPoll {
  #nextAt = 0;

  constructor(
    private readonly nodes: Nodes,
    private readonly queue: string,
    private readonly sealed: () => void,
  ) {}

  tick(waitedMs: number, now: number): void {
    if (waitedMs < POLL_MS || now < this.#nextAt) return;
    this.#nextAt = Infinity;
    unary(this.nodes, "QueueService/GetQueue", { name: this.queue }, READ, { timeout: Infinity }).then(
      ({ queue }) => {
        this.#nextAt = now + POLL_MS;
        if (queue?.sealed) this.sealed();
      },
      ({ code }: WharfError) => {
        if (code !== "PERMISSION_DENIED") this.#nextAt = now + POLL_MS;
      },
    );
  }
}
