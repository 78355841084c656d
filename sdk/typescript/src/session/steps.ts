/** A worker's calls that record steps and suspend packages. */

import { sleep } from "../clock";
import { clientError, isTransient, type WharfError } from "../errors";
import type { Held } from "../generated/proto";
import { BATCH_BYTES, MAX_BATCH_ITEMS } from "../limits";
import { Backoff } from "../transport/backoff";
import type { Nodes } from "../transport/nodes";
import { unary, type Policy } from "../transport/unary";
import { itemError } from "../wire/status";
import { toRunReport, type Receipt, type StepRecord, type Suspension } from "./protocol";

/** Further records wait, and share the next request. */
const MAX_REQUESTS = 4;
const REFUSAL_WAIT_MS = 60_000;
/** A new cluster reports `VERSION_TOO_LOW` only briefly. */
const VERSION_WAIT_MS = 5_000;
const TEMPORARY = new Set(["RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL", "UNAUTHENTICATED"]);
const POLICY: Policy = { effect: "idempotent", giveUp: ({ reason }) => reason === "VERSION_TOO_LOW" };

/** Records of one lease, which stay in one request. */
interface Entry {
  held: Held;
  records: StepRecord[];
  resolve(receipt: Receipt): void;
  reject(error: WharfError): void;
}

export class StepCalls {
  readonly #queued: Entry[] = [];
  #requests = 0;

  /** `changed` asks for `flush` to be called soon. */
  constructor(
    private readonly nodes: Nodes,
    private readonly changed: () => void,
  ) {}

  record(held: Held, records: StepRecord[]): Promise<Receipt> {
    return persist(
      () =>
        new Promise((resolve, reject) => {
          this.#queued.push({ held, records, resolve, reject });
          this.changed();
        }),
    );
  }

  suspend(held: Held, suspension: Suspension, signal: AbortSignal): Promise<unknown> {
    const { waits, snooze, unrunnable, continuation, rollback } = suspension;
    const options = { timeout: Infinity, signal };
    const report = toRunReport(suspension);
    if (rollback) {
      const request = { held, ...rollback, report };
      return persist(() => unary(this.nodes, "RollbackService/StartRollback", request, POLICY, options));
    }
    const request = { held, waits, snooze, unrunnable, wakeOnAny: true, report };
    return persist(() =>
      continuation
        ? unary(this.nodes, "WorkflowService/ContinuePackage", { held, ...continuation, report }, POLICY, options)
        : unary(this.nodes, "StepService/SuspendPackage", request, POLICY, options),
    );
  }

  /** Resolves to the revision of the pause. */
  async pause(held: Held, suspension: Suspension): Promise<number> {
    const request = { ...held, duration: suspension.snooze, report: toRunReport(suspension) };
    const options = { timeout: Infinity };
    return (await persist(() => unary(this.nodes, "GroupService/ReleaseAndPause", request, POLICY, options))).revision;
  }

  flush(): void {
    while (this.#queued.length > 0 && this.#requests < MAX_REQUESTS) void this.#send(takeBatch(this.#queued));
  }

  async #send(batch: Entry[]): Promise<void> {
    this.#requests++;
    try {
      const records = batch.flatMap(({ held, records }) => records.map((record) => ({ held, ...record })));
      const options = { timeout: Infinity };
      const response = await unary(this.nodes, "StepService/RecordSteps", { records }, POLICY, options);
      const { outcomes, cancelling } = response;
      const inboxes = new Map(response.inboxes.map((inbox) => [inbox.fence, inbox]));
      if (outcomes.length !== records.length) throw clientError("the server's response lacks outcomes", "INTERNAL");
      const errors = outcomes.map(({ status }) => itemError(status));
      for (const entry of batch) {
        const error = errors.splice(0, entry.records.length).find(Boolean);
        if (error) entry.reject(error);
        else entry.resolve({ cancelling: cancelling.includes(entry.held.fence), inbox: inboxes.get(entry.held.fence) });
      }
    } catch (error) {
      for (const entry of batch) entry.reject(error as WharfError);
    }
    this.#requests--;
    this.flush();
  }
}

function takeBatch(queue: Entry[]): Entry[] {
  let [entries, count, bytes] = [0, 0, 0];
  for (const { records } of queue) {
    count += records.length;
    if (entries > 0 && (count > MAX_BATCH_ITEMS || bytes >= BATCH_BYTES)) break;
    for (const { value, error } of records) bytes += (value?.length ?? 0) + (error?.length ?? 0);
    entries++;
  }
  return queue.splice(0, entries);
}

async function persist<T>(call: () => Promise<T>): Promise<T> {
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
