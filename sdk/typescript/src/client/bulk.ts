/** One `submitMany`: it reads the input with a bounded number of packages in progress, and records every outcome. */

import { clientError, isTransient, WharfError, withId } from "../errors";
import { newId, type NewPackage } from "../package";
import { intercept, type Identified, type SubmitMiddleware } from "./middleware";
import { BatchError, type Submitted } from "./submitted";
import type { SubmitManyOptions } from "./types";

const WINDOW_PACKAGES = 16_000;
const WINDOW_BYTES = 8 << 20;

export type Packages = Iterable<NewPackage> | AsyncIterable<NewPackage>;

/** Takes the packages of one call. */
export interface Sink {
  /** Returns the package's encoded size. Unless it throws, it calls `done` once, later. */
  add(pkg: Identified, done: (outcome: Submitted | Error) => void): number;
  /** No more packages follow. `complete` is false if the input or one of its packages has failed. */
  end?(complete: boolean): void;
  /** Reports the packages in progress without waiting for the cluster. */
  abort?(): void;
}

export class Bulk {
  readonly #results: (Submitted | Error)[] = [];
  readonly #ids: string[] = [];
  #pending = 0;
  #pendingBytes = 0;
  #firstError: Error | undefined;
  /** An error that every further package would get too. */
  #unusable: WharfError | undefined;
  /** What the input, the signal or `onResult` threw. */
  #interruption: { error: unknown } | undefined;
  #wake = (): void => {};

  constructor(
    private readonly sink: Sink,
    private readonly middleware: readonly SubmitMiddleware[],
    private readonly options: SubmitManyOptions,
  ) {}

  async run(packages: Packages): Promise<Submitted[]> {
    const { signal, atomic } = this.options;
    const abort = (): void => this.sink.abort?.();
    signal?.throwIfAborted();
    signal?.addEventListener("abort", abort);
    await this.#read(packages).catch((error: unknown) => (this.#interruption ??= { error }));
    this.sink.end?.(!this.#interruption && !this.#firstError);
    await this.#until(() => this.#pending === 0);
    signal?.removeEventListener("abort", abort);
    if (this.#interruption) throw this.#interruption.error;
    if (!this.#firstError) return this.#results as Submitted[];
    signal?.throwIfAborted();
    throw atomic ? this.#firstError : new BatchError(this.#results, this.#ids);
  }

  async #read(packages: Packages): Promise<void> {
    const { signal, atomic } = this.options;
    const hasSpace = (): boolean => atomic || (this.#pending < WINDOW_PACKAGES && this.#pendingBytes < WINDOW_BYTES);
    for await (const row of packages) {
      if (!hasSpace()) await this.#until(hasSpace);
      const pkg = { ...row, id: row?.id || newId() };
      const index = this.#ids.push(pkg.id) - 1;
      this.#pending++;
      if (this.middleware.length > 0) await this.#intercept(pkg, index);
      else this.#send(pkg, (outcome) => this.#record(index, outcome));
      // Any other input may be endless.
      if ((this.#unusable || this.#interruption || signal?.aborted) && !Array.isArray(packages)) break;
    }
    signal?.throwIfAborted();
  }

  /** Resolves once the package has its place in the order, so that asynchronous middleware cannot reorder the input. */
  #intercept(original: Identified, index: number): Promise<void> {
    return new Promise((placed) => {
      const send = (pkg: Identified): Promise<Submitted> =>
        new Promise((resolve, reject) => {
          this.#send(pkg, (outcome) => (outcome instanceof Error ? reject(outcome) : resolve(outcome)));
          placed();
        });
      void intercept(this.middleware, original, send)
        .catch(toError)
        .then((outcome) => this.#record(index, outcome))
        .then(placed);
    });
  }

  #send(pkg: Identified, done: (outcome: Submitted | Error) => void): void {
    if (this.#unusable || this.#interruption || this.options.signal?.aborted) {
      const { code = "CANCELLED", message = "the call was aborted" } = this.#unusable ?? {};
      return done(withId(clientError(`the package was not sent: ${message}`, code), pkg.id));
    }
    try {
      const bytes = this.sink.add(pkg, (outcome) => {
        this.#pendingBytes -= bytes;
        if (outcome instanceof WharfError && affectsAll(outcome)) this.#unusable ??= outcome;
        done(outcome);
      });
      this.#pendingBytes += bytes;
    } catch (thrown) {
      const error = thrown instanceof WharfError ? withId(thrown, pkg.id) : toError(thrown);
      this.#firstError ??= error; // an atomic call must know before the middleware has returned
      done(error);
    }
  }

  #record(index: number, outcome: Submitted | Error): void {
    this.#results[index] = outcome;
    if (outcome instanceof Error) this.#firstError ??= outcome;
    this.#pending--;
    this.#wake();
    try {
      this.options.onResult?.(outcome, { index, id: this.#ids[index]! });
    } catch (error) {
      this.#interruption ??= { error };
    }
  }

  async #until(condition: () => boolean): Promise<void> {
    while (!condition()) await new Promise<void>((resolve) => (this.#wake = resolve));
  }
}

function toError(thrown: unknown): Error {
  return thrown instanceof Error ? thrown : new Error(String(thrown), { cause: thrown });
}

function affectsAll(error: WharfError): boolean {
  return isTransient(error) || error.code === "UNAUTHENTICATED" || error.code === "CANCELLED";
}
