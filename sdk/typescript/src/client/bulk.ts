/** Feeds the submitter from an iterable, with a bounded number of packages in progress. */

import { isTransient, WharfError } from "../errors";
import type { SubmitResult } from "../generated/proto";
import { encodePackage, newId, type NewPackage } from "../package";
import type { TraceLabels } from "../tracing";
import { Keys, Stopped } from "./order";
import type { Submission, Submitter } from "./submitter";

const WINDOW_PACKAGES = 8_000;
const WINDOW_BYTES = 4 << 20;

export type Packages = Iterable<NewPackage> | AsyncIterable<NewPackage>;

/** Returns an outcome for each package that it read. It stops reading when the cluster is unusable. */
export async function submitAll(
  submitter: Submitter,
  packages: Packages,
  trace: TraceLabels | undefined,
  timeout: number,
  signal: AbortSignal | undefined,
): Promise<(SubmitResult | Error)[]> {
  const outcomes: (SubmitResult | Error)[] = [];
  const window = new Set<Submission>();
  const stopped = new Stopped();
  let count = 0;
  let windowBytes = 0;
  let unusable = false;
  let wake = (): void => {};
  const abort = (): void => wake();

  async function until(condition: () => boolean): Promise<void> {
    while (!condition() && !signal?.aborted) await new Promise<void>((resolve) => (wake = resolve));
    signal?.throwIfAborted();
  }

  function add(pkg: NewPackage, index: number): void {
    const id = pkg.id || newId();
    const submission: Submission = {
      id,
      timeout,
      bytes: encodePackage({ ...pkg, id }, trace),
      keys: new Keys(pkg.queue, id, pkg),
      stopped,
      done(outcome) {
        outcomes[index] = outcome;
        window.delete(submission);
        windowBytes -= submission.bytes.length;
        unusable ||= outcome instanceof WharfError && affectsAll(outcome);
        wake();
      },
    };
    window.add(submission);
    windowBytes += submission.bytes.length;
    submitter.add(submission);
  }

  const hasSpace = (): boolean => window.size < WINDOW_PACKAGES && windowBytes < WINDOW_BYTES;
  signal?.addEventListener("abort", abort);
  try {
    for await (const pkg of packages) {
      if (!hasSpace() || signal?.aborted) await until(hasSpace);
      const index = count++;
      try {
        add(pkg, index);
      } catch (error) {
        outcomes[index] = error as Error;
      }
      if (unusable) break;
    }
    await until(() => window.size === 0);
    return outcomes;
  } finally {
    signal?.removeEventListener("abort", abort);
    for (const submission of window) submitter.withdraw(submission);
  }
}

function affectsAll(error: WharfError): boolean {
  return isTransient(error) || error.code === "UNAUTHENTICATED" || error.code === "CANCELLED";
}
