/** SIGTERM and SIGINT for all workers of the process. The application's own listeners are called too. */

import { constants } from "node:os";
import { performance, setTimeout } from "../clock";
import type { Runtime } from "./runtime";

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
/** Signals this close together count as one: under `npm start`, Ctrl-C arrives from both the terminal and npm. */
const REPEATED_SIGNAL_MS = 500;
/** Time for the code after `await worker.run()` to close the application's servers and connections. */
const CLEANUP_MS = 10_000;

/** The time of each worker's first signal. */
const runtimes = new Map<Runtime, number | undefined>();
/** The latest signal, if it would have ended the process without a worker's listener. */
let intercepted: NodeJS.Signals | undefined;
/** A signal that the application's own listener has received too. */
let shared: NodeJS.Signals | undefined;

/**
 * Drains the worker on the first signal and aborts it on the second. Returns the function to call after its
 * last package, with a promise that settles after its shutdown hooks.
 */
export function handleSignals(runtime: Runtime): (hooks?: Promise<void>) => void {
  // Prepended, so that it can count the application's `once` listeners before they are removed.
  if (runtimes.size === 0) for (const signal of SIGNALS) process.prependListener(signal, onSignal);
  runtimes.set(runtime, undefined);
  return (hooks) => {
    // An idle worker can finish before the forwarded copy of its signal arrives, and that copy must find a listener.
    // If the application has one, it may remove that and raise the signal to end the process, as NestJS does.
    const isCovered = shared !== undefined && process.listenerCount(shared) > 1;
    if (isCovered || runtimes.get(runtime) === undefined) remove(runtime, hooks);
    else setTimeout(() => remove(runtime, hooks), REPEATED_SIGNAL_MS).unref();
  };
}

function onSignal(signal: NodeJS.Signals): void {
  const now = performance.now();
  intercepted = process.listenerCount(signal) === 1 ? signal : undefined;
  if (!intercepted) shared = signal;
  for (const [runtime, firstAt] of runtimes) {
    if (firstAt === undefined) {
      runtimes.set(runtime, now);
      runtime.drain();
    } else if (now - firstAt >= REPEATED_SIGNAL_MS) {
      runtime.abort();
    }
  }
}

function remove(runtime: Runtime, hooks = Promise.resolve()): void {
  runtimes.delete(runtime);
  if (runtimes.size > 0) return;
  for (const signal of SIGNALS) process.off(signal, onSignal);
  const signal = intercepted;
  if (signal) void Promise.allSettled([hooks]).then(() => setTimeout(raiseAgain, CLEANUP_MS, runtime, signal).unref());
  intercepted = shared = undefined;
}

/** An application that relies on the default action would otherwise keep running without its worker. */
function raiseAgain(runtime: Runtime, signal: NodeJS.Signals): void {
  if (runtimes.size > 0) return;
  runtime.log("warn", `the worker has stopped, but the process is still running; raising ${signal} again`);
  process.kill(process.pid, signal);
  // The first process of a container ignores a signal for which it has no listener.
  if (process.listenerCount(signal) === 0) process.exit(128 + constants.signals[signal]);
}
