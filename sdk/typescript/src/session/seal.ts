/** Stops a partial batch from waiting if that keeps a sealed queue from ending, or if `maxRun` would end its leases. */

import type { WharfError } from "../errors";
import type { Nodes } from "../transport/nodes";
import { READ, unary } from "../transport/unary";

const POLL_MS = 1_000;

export class SealPoll {
  #nextAt = 0;

  constructor(
    private readonly nodes: Nodes,
    private readonly queue: string,
    private readonly batch: { wait: number; flush: () => void },
  ) {}

  tick(waitedMs: number, now: number): void {
    if (waitedMs < POLL_MS || now < this.#nextAt) return;
    this.#nextAt = Infinity;
    unary(this.nodes, "QueueService/GetQueue", { name: this.queue }, READ, { timeout: Infinity }).then(
      ({ queue }) => {
        this.#nextAt = now + POLL_MS;
        const maxRun = queue?.settings?.maxRun;
        if (queue?.sealed || (maxRun && maxRun <= this.batch.wait)) this.batch.flush();
      },
      ({ code }: WharfError) => {
        if (code !== "PERMISSION_DENIED") this.#nextAt = now + POLL_MS;
      },
    );
  }
}
