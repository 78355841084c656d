/** The steps, signals and messages of a delivery, as outcomes for the handler's calls. */

import type * as proto from "../generated/proto";
import { isolate, type StepRecord } from "../session/protocol";
import type { Outcome, Result } from "./call";
import {
  CANCEL_REQUESTED,
  Cancelled,
  ChildFailedError,
  ChildTimeoutError,
  MessageTimeoutError,
  SignalTimeoutError,
} from "./errors";
import { decodeValue, restoreError, type ErrorClass } from "./values";

export class History {
  readonly steps = new Map<string, proto.Step>();
  readonly cancellation: proto.Step | undefined;
  readonly rollback: proto.Step | undefined;
  readonly lastOrder: number = 0;
  readonly #signals = new Map<string, proto.Step>();
  readonly #messages: proto.Step[] = [];
  readonly #positions = new Map<proto.Step, number>();

  constructor(entries: readonly proto.Step[]) {
    for (const entry of entries) {
      this.#positions.set(entry, this.#positions.size);
      this.lastOrder = Math.max(this.lastOrder, entry.order);
      if (isStep(entry)) this.steps.set(entry.name, entry);
      else if (entry.type === "SIGNAL") this.#signals.set(entry.name, entry);
      else if (entry.type === "MESSAGE") this.#messages.push(entry);
      else if (entry.type === "ROLLBACK") this.rollback = entry;
      else this.cancellation = entry;
    }
  }

  isEarlier(a: proto.Step, b: proto.Step): boolean {
    return (timeOf(a) - timeOf(b) || this.#positions.get(a)! - this.#positions.get(b)!) < 0;
  }

  /** True for a signal or message for which the step `name` has not waited yet. A deploy may have added that step. */
  isUnawaited(name: string, source: proto.Step): boolean {
    return !isStep(source) && !this.steps.has(name);
  }

  /** True if the delivery lacks a signal or message that the inbox has, and for which this waits. */
  isOutdated({ signal, message }: proto.WaitInit, { signals, messages }: proto.Inbox): boolean {
    if (signal !== undefined) return signals.includes(signal) && !this.#signals.has(signal);
    return message !== undefined && messages.includes(message) && !this.#messages.some(({ name }) => name === message);
  }

  /** The outcome of a step, if it has finished. */
  finished(name: string, errors: readonly ErrorClass[] = []): Outcome | undefined {
    const step = this.steps.get(name);
    if (!step || step.status === "PENDING") return undefined;
    const outcome = this.#joint([step], this.#result(step, errors));
    if (step.type === "WAIT" && step.status === "COMPLETED") outcome.signal = step.signal;
    return outcome;
  }

  /** The outcome of `callAll`, whose steps have all finished. */
  children(names: string[], returnErrors: boolean): Outcome {
    const steps = names.map((name) => this.steps.get(name)!);
    const results = steps.map((step) => this.#result(step, []));
    const failures = results.filter((result) => "error" in result);
    const cancelled = failures.map(({ error }) => error).find((error) => error instanceof Cancelled);
    if (cancelled) return this.#joint(steps, { error: new Cancelled(cancelled.reason, this.results(names)) });
    const failure = failures.find(({ error }) => !(returnErrors && error instanceof ChildFailedError));
    if (failure?.error instanceof ChildFailedError) failure.error.results = this.results(names);
    return this.#joint(steps, failure ?? { value: results.map((one) => ("error" in one ? one.error : one.value)) });
  }

  /** The values of the steps that have completed, with holes for the others. */
  results(names: string[]): unknown[] {
    const values = new Array<unknown>(names.length);
    for (const [index, name] of names.entries()) {
      const step = this.steps.get(name);
      const result = step?.status === "COMPLETED" && read(step);
      if (result && "value" in result) values[index] = result.value;
    }
    return values;
  }

  /** The outcome of the unfinished wait `name`, if its signal has arrived. */
  signal(name: string, signal: string): Outcome | undefined {
    const source = this.#inTime(name, this.#signals.get(signal));
    return source && { result: read(source), order: 0, source, seen: [{ name, observation: { signal } }], signal };
  }

  /** The message that the unfinished step `name` can take. */
  peek(name: string, message: string): proto.Step | undefined {
    const oldest = this.#messages.find((entry) => entry.name === message);
    return this.#inTime(name, oldest);
  }

  take(message: proto.Step): Result {
    this.#messages.splice(this.#messages.indexOf(message), 1);
    return read(message);
  }

  #inTime(name: string, entry: proto.Step | undefined): proto.Step | undefined {
    const due = this.steps.get(name)?.dueTime;
    return entry && due && timeOf(entry) > due.getTime() ? undefined : entry;
  }

  /** The order is stored on every failed step, because a retry resets those, or else on the last. */
  #joint(steps: proto.Step[], result: Result): Outcome {
    const failed = steps.filter(({ status }) => status === "FAILED");
    const ordered = failed.length > 0 ? failed : steps.slice(-1);
    const orders = ordered.map(({ order }) => order);
    const unhandled = failed.filter(({ type, handled }) => type !== "RUN" && !handled);
    return {
      result,
      order: orders.includes(0) ? 0 : Math.max(...orders),
      source: steps.reduce((a, b) => (this.isEarlier(a, b) ? b : a)),
      seen: ordered.map(({ name }) => ({ name, observation: { seen: true } })),
      handled: failed.length > 0 ? unhandled.map(({ name }) => ({ name, observation: { handled: true } })) : undefined,
      final: failed.length > 0,
    };
  }

  #result(step: proto.Step, errors: readonly ErrorClass[]): Result {
    if (step.status === "FAILED") return { error: this.#error(step, errors) };
    return read((step.type === "WAIT" && this.#signals.get(step.signal)) || step);
  }

  #error(step: proto.Step, errors: readonly ErrorClass[]): unknown {
    if (step.errorCode === CANCEL_REQUESTED) return new Cancelled(this.cancellation?.error ?? step.error);
    if (step.type === "WAIT") return new SignalTimeoutError(step.signal);
    if (step.type === "RECEIVE") return new MessageTimeoutError(step.signal);
    if (step.type !== "CALL") return restoreError(step, errors);
    const { queue = "", id = "" } = step.child ?? {};
    if (step.errorCode === "CHILD_TIMEOUT") return new ChildTimeoutError(queue, id);
    return new ChildFailedError(queue, id, step.error, step.childCode);
  }
}

/** False for the entries whose names are separate from those of steps. */
export function isStep({ type }: Pick<proto.Step, "type">): boolean {
  return type !== "SIGNAL" && type !== "MESSAGE" && type !== "CANCELLATION" && type !== "ROLLBACK";
}

/** The record that stored the last failure of a PENDING step. */
export function failureRecord({ name, value, contentType, error, errorCode, attempts }: proto.Step): StepRecord {
  return { name, status: "PENDING", value: isolate(value), contentType, error, errorCode, attempts };
}

function timeOf(entry: proto.Step): number {
  return (isStep(entry) ? entry.finishTime : entry.createTime)?.getTime() ?? 0;
}

/** A sender can declare a content type that its value does not have. */
function read(entry: proto.Step): Result {
  try {
    return { value: decodeValue(entry) };
  } catch (error) {
    return { error };
  }
}
