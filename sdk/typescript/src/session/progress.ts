import { sleep } from "../clock";
import { isTransient, type WharfError } from "../errors";
import type { HeldInit } from "../generated/proto";
import type { Nodes } from "../transport/nodes";
import { IDEMPOTENT, unary } from "../transport/unary";
import type { Report } from "./protocol";

const INTERVAL_MS = 1_000;
/** The server ignores a report within 250 ms of the last. */
const MIN_INTERVAL_MS = 300;
const TIMEOUT_MS = 2_000;

/** Sends the latest progress of one lease, once per second. */
export class ProgressSender {
  #latest: Report | undefined;
  #active = false;
  #closing = false;
  #hurry: (() => void) | undefined;

  constructor(
    private readonly nodes: Nodes,
    private readonly held: HeldInit,
  ) {}

  /** True until the latest report has its outcome. */
  get pending(): boolean {
    return this.#latest !== undefined;
  }

  report(report: Report): void {
    this.#latest = report;
    if (!this.#active) void this.#run();
  }

  /** The handler has ended. With `flush`, the latest report gets one more try, as soon as the server accepts it. */
  close(flush: boolean): void {
    this.#closing = true;
    if (!flush) this.#latest = undefined;
    this.#hurry?.();
  }

  async #run(): Promise<void> {
    this.#active = true;
    for (let report; (report = this.#latest);) {
      const request = { held: this.held, ...report };
      const retry = await unary(this.nodes, "StepService/ReportProgress", request, IDEMPOTENT, { timeout: TIMEOUT_MS })
        .then(() => false)
        .catch((error: WharfError) => isTransient(error) && !this.#closing);
      if (!retry && this.#latest === report) this.#latest = undefined;
      await sleep(MIN_INTERVAL_MS);
      if (this.#closing) continue;
      await Promise.race([sleep(INTERVAL_MS - MIN_INTERVAL_MS), new Promise<void>((wake) => (this.#hurry = wake))]);
    }
    this.#active = false;
  }
}
