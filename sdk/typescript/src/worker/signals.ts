/** SIGTERM and SIGINT for all workers of the process. The application's own listeners are called too. */

import { performance, setTimeout } from "../clock";
import type { Runtime } from "./runtime";

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
/** Signals this close together count as one: under `npm start`, Ctrl-C arrives from both the terminal and npm. */
const REPEATED_SIGNAL_MS = 500;
/** Time for the code after `await worker.run()` to close the application's servers. */
const CLEANUP_MS = 10_000;

/** The time of each worker's first signal. */
const runtimes = new Map<Runtime, number | undefined>();
/** A signal that would have ended the process if no worker had been listening. */
let intercepted: NodeJS.Signals | undefined;

/** Drains the worker on the first signal and aborts it on the second. Returns the function to call after its run. */
export function handleSignals(runtime: Runtime): () => void {
  // Prepended, so that it can count the application's `once` listeners before they are removed.
  if (runtimes.size === 0) for (const signal of SIGNALS) process.prependListener(signal, onSignal);
  runtimes.set(runtime, undefined);
  return () => {
    if (runtimes.get(runtime) === undefined) return remove(runtime);
    // An idle worker can finish before the forwarded copy of its signal arrives.
    setTimeout(() => remove(runtime), REPEATED_SIGNAL_MS).unref();
  };
}

function onSignal(signal: NodeJS.Signals): void {
  const now = performance.now();
  for (const [runtime, firstAt] of runtimes) {
    if (firstAt === undefined) {
      intercepted = process.listenerCount(signal) === 1 ? signal : undefined;
      runtimes.set(runtime, now);
      runtime.drain();
    } else if (now - firstAt >= REPEATED_SIGNAL_MS) {
      runtime.abort();
    }
  }
}

function remove(runtime: Runtime): void {
  runtimes.delete(runtime);
  if (runtimes.size > 0) return;
  for (const signal of SIGNALS) process.off(signal, onSignal);
  if (intercepted) setTimeout(stopServer, CLEANUP_MS, runtime, intercepted).unref();
  intercepted = undefined;
}

/** A server that embeds a worker and relies on the default action would otherwise keep running without its worker. */
function stopServer(runtime: Runtime, signal: NodeJS.Signals): void {
  if (runtimes.size > 0 || !process.getActiveResourcesInfo().includes("TCPServerWrap")) return;
  runtime.log("warn", `the worker has stopped, but a server is still listening; raising ${signal} again`);
  process.kill(process.pid, signal);
}
