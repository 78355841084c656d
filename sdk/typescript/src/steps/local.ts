/** Stands in for the cluster's part of durable steps, for `Worker.invoke`. No time passes. */

import { toBytes } from "../content";
import { clientError, createError } from "../errors";
import * as proto from "../generated/proto";
import { MAX_STEP_BYTES, MAX_STEPS } from "../limits";
import { newId } from "../package";
import type { StepRecord } from "../session/protocol";
import { decode, EMPTY } from "../wire/fields";
import { encodeValue, errorRecord } from "./values";

export interface LocalStepOptions {
  /** Results of steps that have already finished, by name. An `Error` is a recorded failure. */
  steps?: Readonly<Record<string, unknown>>;
  /** Values of the signals that have arrived, by name. A wait for any other times out. */
  signals?: Readonly<Record<string, unknown>>;
  /** Results of children, by step name. An `Error` fails the child. Other children run on this worker's handlers. */
  calls?: Readonly<Record<string, unknown>>;
}

/** Throws if the child cannot be run. The promise rejects if the child fails. */
export type RunChild = (child: proto.NewPackage) => Promise<unknown>;

type Fields = StepRecord & Partial<Pick<proto.Step, "signal" | "child" | "dueTime">>;

export class LocalSteps {
  readonly all: proto.Step[] = [];
  readonly #calls: Map<string, unknown>;

  constructor(
    { steps = {}, signals = {}, calls = {} }: LocalStepOptions,
    private readonly runChild: RunChild,
  ) {
    this.#calls = new Map(Object.entries(calls));
    for (const [name, value] of Object.entries(signals)) this.put("SIGNAL", { name, ...encodeValue(value) });
    for (const [name, value] of Object.entries(steps)) {
      this.put("RUN", value instanceof Error ? errorRecord(name, "FAILED", value) : { name, ...encodeValue(value) });
    }
  }

  put(type: proto.StepType, { status = "COMPLETED", value = EMPTY, ...fields }: Fields): void {
    const step = { ...decode(proto.readStep, EMPTY), ...fields, type, status, value: toBytes(value) };
    const index = this.all.findIndex((other) => other.type === type && other.name === step.name);
    this.all[index < 0 ? this.all.length : index] = step;
    const bytes = this.all.reduce((sum, { name, value }) => sum + name.length + value.length, 0);
    if (this.all.length > MAX_STEPS || bytes > MAX_STEP_BYTES) {
      const message = `a package holds at most ${MAX_STEPS} steps with ${MAX_STEP_BYTES} bytes`;
      throw createError({ code: "FAILED_PRECONDITION", reason: "STEP_LIMIT", message });
    }
  }

  async finish({ name = "", sleep = 0, sleepUntil, signal, timeout, child }: proto.WaitInit): Promise<void> {
    if (child) return this.#call(name, decode(proto.readNewPackage, child as Uint8Array));
    if (!signal) return this.put("SLEEP", { name, dueTime: sleepUntil ?? new Date(Date.now() + sleep) });
    if (timeout === undefined) throw clientError(`the handler waits for \`${signal}\`; pass it in the option signals`);
    this.put("WAIT", { name, signal, status: "FAILED", errorCode: "SIGNAL_TIMEOUT" });
  }

  async #call(name: string, sent: proto.NewPackage): Promise<void> {
    const child = { queue: sent.queue, id: sent.id || newId() };
    const outcome = this.#calls.has(name)
      ? this.#calls.get(name)
      : await this.runChild({ ...sent, ...child }).catch((error: unknown) => new Error(String(error)));
    if (!(outcome instanceof Error)) return this.put("CALL", { name, child, ...encodeValue(outcome) });
    this.put("CALL", { name, child, status: "FAILED", error: outcome.message, errorCode: "CHILD_FAILED" });
  }
}
