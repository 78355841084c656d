/**
 * The durable steps of one delivery. `Delivery` documents the methods.
 *
 * A handler can have concurrent branches, and nothing shows which of them makes a call. A wait or a failed step
 * therefore rejects only once the other branches have stopped running steps. What starts before that is concurrent
 * work. What starts afterwards is the handler's reaction, such as a `catch` block.
 */

import { nextTurn } from "../clock";
import { clientError, isLeaseEnded, leaseLostError, PermanentError, type WharfError } from "../errors";
import * as proto from "../generated/proto";
import { MAX_BATCH_ITEMS, MAX_PAYLOAD_BYTES, MAX_STEP_BYTES, MAX_STEP_NAME_BYTES } from "../limits";
import type { NewPackage } from "../package";
import { rejection, type Settlement, type StepRecord } from "../session/protocol";
import { checkFields, encode } from "../wire/fields";
import { thrown } from "../worker/settlement";
import { Activity } from "./activity";
import { ChildFailedError, SignalTimeoutError, Suspended } from "./errors";
import { enclosingStep, runInStep } from "./nesting";
import { ObservedPromise } from "./observed";
import { Races, type Racer } from "./races";
import { ignoreIfUnhandled } from "./unhandled";
import { decodeValue, encodeValue, errorRecord, restoreError, type ErrorClass } from "./values";

/** How long running steps can delay a rejection. One of them may be awaiting that very promise. */
const FAILURE_DELAY_MS = 5_000;
const SUSPENSION_DELAY_MS = 60_000;
const CAPACITY_SNOOZE_MS = 60_000;
/** A handler that makes this many calls after it was stopped is in a loop that catches everything. */
const MAX_REFUSALS = 100;
// eslint-disable-next-line no-control-regex -- names must not contain these
const NAME_FORMAT = /^[^\x00-\x1f\x7f]+$/;
const STEP_OPTIONS = new Set(["errors"]);
const SIGNAL_OPTIONS = new Set(["timeout", "name"]);
const CALL_ALL_OPTIONS = new Set(["returnErrors"]);
const HANDLER_ENDED = clientError("steps cannot continue after the handler has returned", "FAILED_PRECONDITION");

export interface StepOptions {
  /** Your error classes that the handler tests with `instanceof`. A replayed failure is restored to one of them. */
  errors?: readonly ErrorClass[];
}

export interface WaitSignalOptions {
  /** Milliseconds after which the wait throws a `SignalTimeoutError`. Default: no limit. */
  timeout?: number;
  /** Name of the step, for a second wait for the same signal. Default: the name of the signal. */
  name?: string;
}

export interface CallAllOptions {
  /** Return a `ChildFailedError` in the place of each failed child, instead of throwing the first. Default: false. */
  returnErrors?: boolean;
}

/** What the steps need from their attempt. */
export interface StepsOwner {
  isCancelled(): boolean;
  abort(reason: Error): void;
  record(record: StepRecord): Promise<void>;
  encodeChild(child: NewPackage): Uint8Array;
  warn(message: string): void;
  /** Continues as if the handler had thrown `error`. */
  abandonHandler(error: Error): void;
}

export class Steps {
  readonly #recorded = new Map<string, proto.Step>();
  readonly #signals = new Map<string, proto.Step>();
  readonly #used = new Set<string>();
  /** Steps that have just thrown, and that a retry loop may call again. */
  readonly #repeatable = new Set<string>();
  /** The errors that the handler has received from steps which are still PENDING. */
  readonly #pendingErrors = new Map<string, unknown>();
  /** What the last call of each step returned. The handler cannot have handled a failure that it has not awaited. */
  readonly #promises = new Map<string, ObservedPromise<unknown>>();
  /** The errors of FAILED steps. Another attempt would only throw them again. */
  readonly #finalErrors = new Set<unknown>();
  /** The step functions and records in progress. */
  readonly #work = new Activity();
  /** Whole calls of `step`, including those whose rejection is being delayed. */
  readonly #calls = new Activity();
  readonly #unacknowledged = new Set<(error: Error) => void>();
  readonly #waits: proto.WaitInit[] = [];
  readonly #races = new Races((first, second) => {
    const advice = "use the timeout of waitSignal, one signal with several values, or a child's ttl";
    this.#misuse(`a package cannot wait for the first of several steps (\`${first}\`, \`${second}\`); ${advice}`);
  });
  #waitBytes = 0;
  #snooze: number | undefined;
  /** Resolves once the failures that the handler has handled are recorded. */
  #marking: Promise<unknown> | undefined;
  /** Once set, every call throws this. */
  #stop: Error | undefined;
  /** A failure that the handler cannot catch. */
  #verdict: Settlement | undefined;
  #aborted = false;
  #refusals = 0;

  constructor(
    recorded: readonly proto.Step[],
    private readonly owner: StepsOwner,
  ) {
    for (const step of recorded) (step.type === "SIGNAL" ? this.#signals : this.#recorded).set(step.name, step);
  }

  get suspended(): boolean {
    return this.#stop instanceof Suspended && !this.#verdict && !this.#aborted;
  }

  /** True if the suspension takes precedence over this exception. A wait may depend on a step that has failed. */
  overrides(exception: unknown): boolean {
    return this.suspended && (this.#snooze !== undefined || ![...this.#pendingErrors.values()].includes(exception));
  }

  step(name: string, body: () => unknown, options: StepOptions = {}): Promise<unknown> {
    const call = async (): Promise<unknown> => {
      this.#validate(name, () => checkFields(options, STEP_OPTIONS));
      if (typeof body !== "function") throw this.#misuse(`step \`${name}\` needs a function`);
      const repeated = this.#repeatable.has(name);
      const finished = this.#claim(name, "RUN");
      if (finished?.status === "COMPLETED") return decodeValue(finished);
      if (finished) return this.#rethrow(name, restoreError(finished, options.errors ?? []), true);
      if (repeated) this.#pendingErrors.delete(name);
      else this.#markHandled();
      const outcome = await this.#work.track(() => this.#run(name, body));
      return "error" in outcome ? this.#rethrow(name, outcome.error, false) : outcome.value;
    };
    const promise = ObservedPromise.of(this.#enter(() => this.#calls.track(call)));
    this.#promises.set(name, promise);
    return promise;
  }

  sleep(name: string, target: { sleep: number } | { sleepUntil: Date }): Promise<void> {
    return this.#enterWait({ name, isChild: false }, async () => {
      if (Object.values(target)[0] == null) throw this.#misuse(`sleep \`${name}\` needs both a name and a time`);
      const due = "sleep" in target ? { sleep: notNegative(target.sleep) } : target;
      if (!this.#claim(name, "SLEEP")) await this.#wait({ name, ...due });
    });
  }

  waitSignal(signal: string, options: WaitSignalOptions = {}): Promise<unknown> {
    return this.#enterWait({ name: signal, isChild: false }, async () => {
      this.#checkName(signal);
      if (typeof options !== "object") throw this.#misuse("use waitSignal(signal, { timeout })");
      this.#validate(signal, () => checkFields(options, SIGNAL_OPTIONS));
      const { name = signal, timeout = Infinity } = options;
      const finished = this.#claim(name, "WAIT");
      if (finished?.status === "FAILED") throw new SignalTimeoutError(signal);
      const received = this.#signals.get(finished?.signal || signal) ?? finished;
      if (received) return decodeValue(received);
      return this.#wait({ name, signal, timeout: timeout === Infinity ? undefined : notNegative(timeout) });
    });
  }

  call(name: string, child: NewPackage): Promise<unknown> {
    return this.#enterWait({ name, isChild: true }, () => this.#child(name, child));
  }

  callAll(name: string, children: Iterable<NewPackage>, options: CallAllOptions = {}): Promise<unknown[]> {
    return this.#enterWait({ name, isChild: true }, async () => {
      this.#checkName(name);
      this.#validate(name, () => checkFields(options, CALL_ALL_OPTIONS));
      const calls = [...children].map((child, index) => this.#child(`${name}/${index}`, child));
      const outcomes = await Promise.allSettled(calls);
      if (this.#stop) throw this.#stop;
      return outcomes.map((outcome) => {
        if (outcome.status === "fulfilled") return outcome.value;
        if (options.returnErrors && outcome.reason instanceof ChildFailedError) return outcome.reason;
        throw outcome.reason;
      });
    });
  }

  snooze(delay: number): never {
    if (this.#stop) throw this.#stop;
    if (!Number.isFinite(delay)) throw this.#misuse(`snooze needs a number of milliseconds, not ${delay}`);
    this.#snooze = notNegative(delay);
    throw this.#halt(new Suspended());
  }

  /** A replay skips the function of a finished step, and would skip `what` with it. */
  checkNotNested(what: string): void {
    const outer = enclosingStep(this);
    if (outer === undefined) return;
    throw this.#misuse(`${what} is inside step \`${outer}\`; move it out of that function`, "STEP_NESTED");
  }

  abort(reason: Error): void {
    this.#aborted = true;
    this.#stop = undefined;
    this.#halt(reason);
    for (const reject of this.#unacknowledged) reject(reason);
    this.#work.wake();
    this.#calls.wake();
  }

  /** The handler has ended with `own`. Waits for the running steps, and returns the outcome of the delivery. */
  async close(own: Settlement, exception: unknown): Promise<Settlement> {
    const suspends = this.overrides(exception) || (own.kind === "done" && this.#waits.length > 0);
    this.#stop ??= HANDLER_ENDED;
    if (this.#calls.busy) await this.#calls.idle();
    if (this.#verdict) return this.#verdict;
    if (this.#snooze !== undefined && !this.#aborted) return { kind: "suspend", snooze: this.#snooze, waits: [] };
    if (suspends) return this.#suspension();
    if (own.kind !== "fail" || !this.#finalErrors.has(exception)) return own;
    return { kind: "fail", failure: { ...own.failure, permanent: true, retryDelay: undefined } };
  }

  /** The caller may await the returned promise late or never. */
  #enter<T>(call: () => Promise<T>): Promise<T> {
    if (!this.#stop) this.owner.isCancelled(); // calls `abort` if the lease has ended
    const promise = this.#stop ? this.#refuse(this.#stop) : call();
    promise.catch(() => {});
    return promise;
  }

  #enterWait<T>(racer: Racer, call: () => Promise<T>): Promise<T> {
    return this.#stop ? this.#enter(call) : this.#races.watch(racer, this.#enter(call));
  }

  #suspension(): Settlement {
    const sleep = this.#waits.find((wait) => !wait.signal && !wait.child)?.name;
    const signal = this.#waits.find((wait) => wait.signal)?.signal;
    if (sleep && signal) {
      const advice = "await them in sequence, or use the timeout of waitSignal";
      this.owner.warn(`the code after sleep \`${sleep}\` also waits for signal \`${signal}\`; ${advice}`);
    }
    return { kind: "suspend", snooze: undefined, waits: this.#waits };
  }

  #refuse(stop: Error): Promise<never> {
    if (stop === HANDLER_ENDED && this.#refusals === 0) this.owner.warn(stop.message);
    if (++this.#refusals <= MAX_REFUSALS) return Promise.reject(this.#halt(stop));
    this.owner.abandonHandler(stop);
    return new Promise(() => {});
  }

  /** Takes a name for this run. Returns its step if that has finished. */
  #claim(name: string, type: proto.StepType): proto.Step | undefined {
    this.#checkName(name);
    this.checkNotNested(`step \`${name}\``);
    if (type !== "RUN" || !this.#repeatable.delete(name)) {
      if (this.#used.has(name)) {
        throw this.#misuse(`the step name \`${name}\` is used twice; in a loop, add a number`, "STEP_REPEATED");
      }
      this.#used.add(name);
      for (const other of this.#repeatable) if (this.#isAwaited(other)) this.#repeatable.delete(other);
    }
    const step = this.#recorded.get(name);
    if (step && step.type !== type) {
      throw this.#misuse(`step \`${name}\` was recorded as ${step.type}, not ${type}; rename it`, "STEP_CONFLICT");
    }
    return step?.status === "PENDING" ? undefined : step;
  }

  async #run(name: string, body: () => unknown): Promise<{ value: unknown } | { error: unknown }> {
    if (this.#marking) await this.#marking;
    if (this.#stop) throw this.#halt(this.#stop);
    let value: unknown;
    try {
      value = await runInStep(this, name, body);
    } catch (error) {
      if (!this.#stop || error !== this.#stop) await this.#record(errorRecord(name, "PENDING", error));
      return { error };
    }
    const content = this.#validate(name, () => encodeValue(value));
    const bytes = content.value.length;
    if (bytes > MAX_STEP_BYTES) {
      throw this.#misuse(`step \`${name}\` returned ${bytes} bytes; the limit is ${MAX_STEP_BYTES}`, "STEP_LIMIT");
    }
    await this.#record({ name, status: "COMPLETED", ...content });
    return { value: decodeValue(content) };
  }

  async #rethrow(name: string, error: unknown, final: boolean): Promise<never> {
    if (!this.#stop) await this.#work.idle(FAILURE_DELAY_MS);
    if (this.#stop === HANDLER_ENDED) this.owner.warn(`step \`${name}\` failed, and the handler did not wait for it`);
    if (this.#stop) throw this.#halt(this.#stop);
    this.#repeatable.add(name);
    if (final) this.#finalErrors.add(error);
    else this.#pendingErrors.set(name, error);
    throw error;
  }

  #isAwaited(name: string): boolean {
    return this.#promises.get(name)?.observed ?? false;
  }

  /** The handler continues after failed steps, so a replay must fail at them too. */
  #markHandled(): void {
    const handled = [...this.#pendingErrors].filter(([name]) => this.#isAwaited(name));
    if (handled.length === 0) return;
    for (const [name] of handled) this.#pendingErrors.delete(name);
    const mark = async ([name, error]: [string, unknown]): Promise<void> => {
      await nextTurn(); // the error may still be on its way out of the handler
      if (this.#stop === HANDLER_ENDED && this.#waits.length === 0) return;
      await this.#record(errorRecord(name, "FAILED", error));
      this.#finalErrors.add(error);
    };
    // A record that fails stops the handler.
    this.#marking = this.#calls.track(() => Promise.allSettled([this.#marking, ...handled.map(mark)]));
  }

  async #record(record: StepRecord): Promise<void> {
    if (this.#aborted) throw this.#stop!;
    try {
      await new Promise<void>((resolve, reject) => {
        this.#unacknowledged.add(reject);
        void this.owner
          .record(record)
          .then(resolve, reject)
          .finally(() => this.#unacknowledged.delete(reject));
      });
    } catch (caught) {
      if (this.#aborted) throw this.#stop!;
      const error = caught as WharfError;
      // Without a reason, the error is not the cluster's: gRPC uses the same code for a message that is too large.
      if (error.code === "RESOURCE_EXHAUSTED" && error.reason) throw this.#snoozeForCapacity(record.name, error);
      if (isLeaseEnded(error)) this.owner.abort(leaseLostError(error.message));
      this.#verdict ??= rejection(`step \`${record.name}\` could not be recorded`, error);
      throw this.#halt(error);
    }
  }

  /** Spends no attempt, and gives the slot to packages that can free capacity. It replaces concurrent waits. */
  #snoozeForCapacity(name: string, { message, reason }: WharfError): Error {
    if (this.#snooze === undefined && !this.#verdict) {
      this.#snooze = CAPACITY_SNOOZE_MS;
      const seconds = CAPACITY_SNOOZE_MS / 1000;
      this.owner.warn(`step \`${name}\` could not be recorded; snoozing for ${seconds}s: ${message} (${reason})`);
    }
    return this.#halt(new Suspended());
  }

  async #child(name: string, child: NewPackage): Promise<unknown> {
    const step = this.#claim(name, "CALL");
    if (!step) return this.#wait({ name, child: this.#validate(name, () => this.owner.encodeChild(child)) });
    if (step.status === "COMPLETED") return decodeValue(step);
    if (step.errorCode === "STEP_LIMIT") throw this.#misuse(`step \`${name}\`: ${step.error}`, step.errorCode);
    throw new ChildFailedError(step.child?.queue ?? child.queue, step.child?.id ?? "", step.error);
  }

  async #wait(wait: proto.WaitInit & { name: string }): Promise<never> {
    this.#waitBytes += this.#validate(wait.name, () => encode(proto.writeWait, wait)).length;
    // The next delivery starts the waits that do not fit into one request.
    const fits = this.#waits.length < MAX_BATCH_ITEMS && this.#waitBytes <= MAX_PAYLOAD_BYTES;
    if (fits || this.#waits.length === 0) this.#waits.push(wait);
    this.#markHandled();
    await this.#calls.idle(SUSPENSION_DELAY_MS);
    // The wait may depend on the effect of a step that the handler would await only afterwards.
    for (const [name, error] of this.#pendingErrors) {
      if (this.#stop || this.#isAwaited(name)) continue;
      this.#verdict ??= thrown(error);
      this.#halt(error instanceof Error ? error : new Error(`step \`${name}\` failed`));
    }
    throw this.#halt(this.#stop ?? new Suspended());
  }

  #checkName(name: string): void {
    const wellFormed = typeof name === "string" && NAME_FORMAT.test(name) && name.isWellFormed();
    if (wellFormed && Buffer.byteLength(name) <= MAX_STEP_NAME_BYTES) return;
    const given = typeof name === "string" ? JSON.stringify(name) : `of type ${typeof name}`;
    throw this.#misuse(`invalid name ${given}: use 1 to ${MAX_STEP_NAME_BYTES} bytes without control characters`);
  }

  #validate<T>(name: string, convert: () => T): T {
    try {
      return convert();
    } catch (error) {
      throw this.#misuse(`step \`${name}\`: ${(error as Error).message}`);
    }
  }

  /** Fails the package even if the handler catches the error, because it would take that for a failure of its step. */
  #misuse(message: string, code = "STEP_INVALID"): Error {
    const error = new PermanentError(message, { code });
    this.#verdict ??= thrown(error);
    return this.#halt(error);
  }

  /** Refuses all further calls. Returns the first reason for that. */
  #halt(reason: Error): Error {
    ignoreIfUnhandled((this.#stop ??= reason));
    return this.#stop;
  }
}

/** A delay that has been computed from a past time counts as zero. */
function notNegative(delay: number): number {
  return delay < 0 ? 0 : delay;
}
