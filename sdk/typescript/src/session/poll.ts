/** Reads the queue settings that decide how long a batch can wait and run. */

import type { WharfError } from "../errors";
import { QUEUE_POLL_MS } from "../limits";
import type { Nodes } from "../transport/nodes";
import { READ, unary } from "../transport/unary";
import type { QueueState } from "./protocol";

export class QueuePoll {
  #nextAt = 0;

  constructor(
    private readonly nodes: Nodes,
    private readonly queue: string,
    private readonly polled: (state: QueueState) => void,
  ) {}

  tick(now: number): void {
    if (now < this.#nextAt) return;
    this.#nextAt = Infinity;
    unary(this.nodes, "QueueService/GetQueue", { name: this.queue }, READ, { timeout: Infinity }).then(
      ({ queue }) => {
        this.#nextAt = now + QUEUE_POLL_MS;
        this.polled({ sealed: !!queue?.sealed, maxRun: queue?.settings?.maxRun || Infinity });
      },
      ({ code }: WharfError) => {
        if (code !== "PERMISSION_DENIED") this.#nextAt = now + QUEUE_POLL_MS;
      },
    );
  }
}
