/**
 * Keeps the rejections in the branches of a handler from crashing the process.
 *
 * In `const a = f(), b = g(); await a; await b`, a suspension rejects both promises, and nothing ever awaits `b`. The SDK
 * cannot reach that promise. An `unhandledRejection` listener would disable Node's default for all other errors, and
 * would not stop the application's own listener from exiting, so the event is filtered instead.
 */

import { adoptRejection } from "./flow";

const expected = new WeakSet<object>();
const ignored = new WeakSet<object>();
let filter: unknown;

export function ignoreIfUnhandled(error: unknown): void {
  if (!(error instanceof Error)) return;
  expected.add(error);
  filterUnhandled();
}

export function filterUnhandled(): void {
  // Libraries such as signal-exit reset `emit` to what it was when they were imported.
  if (process.emit === filter) return;
  const emit = process.emit.bind(process) as (event: string, ...args: unknown[]) => boolean;
  filter = process.emit = ((event: string, ...args: unknown[]) => {
    if (event === "rejectionHandled" && ignored.has(args[0] as object)) return true;
    if (event !== "unhandledRejection") return emit(event, ...args);
    if (!isExpected(args[0]) && !adoptRejection(args[1] as object, args[0])) return emit(event, ...args);
    ignored.add(args[1] as object);
    return true;
  }) as typeof process.emit;
}

function isExpected(reason: unknown): boolean {
  return withCauses(reason).some((error) => expected.has(error as object));
}

/** The reason, and the errors that it wraps directly. */
export function withCauses(reason: unknown): unknown[] {
  if (!(reason instanceof Error)) return [reason];
  // A getter of a replayed error can throw.
  const own = (key: string): unknown => Object.getOwnPropertyDescriptor(reason, key)?.value;
  return [reason, own("cause"), own("errors")].flat().filter(Boolean);
}
