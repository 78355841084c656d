/** A worker's calls that record steps and suspend packages. */

import { sleep } from "../clock";
import { clientError, isTransient, type WharfError } from "../errors";
import type { StepRecordInit, SuspendPackageRequestInit } from "../generated/proto";
import { BATCH_BYTES, MAX_BATCH_ITEMS } from "../limits";
import { Backoff } from "../transport/backoff";
import type { Nodes } from "../transport/nodes";
import { unary, type Policy } from "../transport/unary";
import { itemError } from "../wire/status";

/** Further records wait, and share the next request. */
const MAX_REQUESTS = 4;
const REFUSAL_WAIT_MS = 60_000;
/** A new cluster reports `VERSION_TOO_LOW` only briefly. */
const VERSION_WAIT_MS = 5_000;
const TEMPORARY = new Set(["RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL", "UNAUTHENTICATED"]);
const POLICY: Policy = { effect: "idempotent", giveUp: ({ reason }) => reason === "VERSION_TOO_LOW" };

interface Entry {
  record: StepRecordInit;
  done(error: WharfError | undefined): void;
}

export class StepCalls {
  readonly #queued: Entry[] = [];
  #requests = 0;

  /** `changed` asks for `flush` to be called soon. */
  constructor(
    private readonly nodes: Nodes,
    private readonly changed: () => void,
  ) {}

  record(record: StepRecordInit): Promise<unknown> {
    return persist(
      () =>
        new Promise<void>((resolve, reject) => {
          this.#queued.push({ record, done: (error) => (error ? reject(error) : resolve()) });
          this.changed();
        }),
    );
  }

  suspend(request: SuspendPackageRequestInit, signal: AbortSignal): Promise<unknown> {
    const options = { timeout: Infinity, signal };
    return persist(() => unary(this.nodes, "StepService/SuspendPackage", request, POLICY, options));
  }

  flush(): void {
    while (this.#queued.length > 0 && this.#requests < MAX_REQUESTS) {
      let [count, bytes] = [0, 0];
      for (const { record } of this.#queued) {
        bytes += (record.value?.length ?? 0) + (record.error?.length ?? 0);
        if (++count === MAX_BATCH_ITEMS || bytes >= BATCH_BYTES) break;
      }
      void this.#send(this.#queued.splice(0, count));
    }
  }

  async #send(batch: Entry[]): Promise<void> {
    this.#requests++;
    try {
      const request = { records: batch.map(({ record }) => record) };
      const { outcomes } = await unary(this.nodes, "StepService/RecordSteps", request, POLICY, { timeout: Infinity });
      if (outcomes.length !== batch.length) throw clientError("the server's response lacks outcomes", "INTERNAL");
      for (const [index, entry] of batch.entries()) entry.done(itemError(outcomes[index]!.status));
    } catch (error) {
      for (const entry of batch) entry.done(error as WharfError);
    }
    this.#requests--;
    this.flush();
  }
}

async function persist(call: () => Promise<unknown>): Promise<unknown> {
  for (const backoff = new Backoff(); ;) {
    try {
      return await call();
    } catch (caught) {
      const error = caught as WharfError;
      if (backoff.elapsed >= retryLimit(error)) throw error;
      await sleep(backoff.next(error.retryAfter));
    }
  }
}

/** For how many milliseconds a call that fails with this error is repeated. */
function retryLimit(error: WharfError): number {
  if (error.reason === "VERSION_TOO_LOW") return VERSION_WAIT_MS;
  if (isTransient(error)) return Infinity;
  return TEMPORARY.has(error.code) ? REFUSAL_WAIT_MS : 0;
}
