/**
 * Copies what a handler prints to the log of its run, which the async context identifies.
 *
 * The application's own levels, formats and redaction have then been applied, whichever library it logs with. Loggers
 * keep references to the standard streams, so this wraps `write` on those objects and does not replace them. Nothing is
 * wrapped or hooked until a queue asks for a log.
 *
 * Node.js runs the callbacks of a socket, a file or an interval in the context of the code that created it. That job
 * may only have been the first to need a connection that all jobs share, so such callbacks, and the work that they
 * start, belong to no job. A handler that awaits their result continues in its own context.
 *
 * A callback that a shared queue calls when another job's callback returns has that job's context. Nothing distinguishes
 * that from a job calling its own function, so the application must bind the callback.
 */

import { AsyncLocalStorage, AsyncResource, createHook, executionAsyncResource } from "node:async_hooks";
import { Writable } from "node:stream";
import type { LogTail } from "./log-tail";

/** The types of async resources that only defer one call. */
const DEFERRALS = new Set(["TickObject", "Immediate", "Timeout"]);

const current = new AsyncLocalStorage<LogTail | undefined>();
let isInstalled = false;
/** An application can make one standard stream pass its text on to the other. */
let isWriting = false;

/** Sends the output of `body`, and of the asynchronous work that it starts, to this log. */
export function captured<T>(log: LogTail, body: () => T): T {
  if (!isInstalled) {
    [process.stdout, process.stderr].forEach(wrap);
    detachSharedCallbacks();
  }
  isInstalled = true;
  return current.run(log, body);
}

/** Keeps the output of `body` out of the log of the calling handler. */
export function uncaptured<T>(body: () => T): T {
  return current.run(undefined, body);
}

/**
 * Returns a stream that adds to the log of whichever job writes to it, and prints nothing. Outside a job, it discards
 * the text. What a handler writes to `process.stdout` and `process.stderr` is captured anyway, so use this for a logger
 * that writes to a file or straight to a descriptor. The logger must write at once: winston holds lines back while its
 * `File` transport is busy, so give it a `Stream` transport for the file too.
 *
 * @example
 * const log = pino({}, pino.multistream([pino.destination(1), jobLogStream()]));
 */
export function jobLogStream(): Writable {
  return new Writable({
    write(bytes: Buffer, _, done) {
      current.getStore()?.write(bytes);
      done(); // at once, because a buffered write would continue in another job's context
    },
  });
}

/** Lets the log pass only through promises, deferred calls and functions that were explicitly bound to a context. */
function detachSharedCallbacks(): void {
  const deferred = new WeakSet<object>();
  createHook({
    trackPromises: false,
    init(_id, type, _trigger, resource: { _repeat?: number | null }) {
      // An interval is a `Timeout` too, and no public property tells them apart.
      if (DEFERRALS.has(type) && !resource._repeat && current.getStore()) deferred.add(resource);
    },
    before() {
      if (!current.getStore()) return;
      const resource = executionAsyncResource();
      // An `AsyncResource` has its own context, which it enters only after this hook.
      if (resource instanceof AsyncResource || deferred.delete(resource)) return;
      current.enterWith(undefined); // until the callback returns
    },
  }).enable();
}

function wrap(stream: NodeJS.WriteStream): void {
  const write = stream.write.bind(stream) as (...args: unknown[]) => boolean;
  stream.write = (...args: unknown[]): boolean => {
    const log = current.getStore();
    if (!log || isWriting) return write(...args);
    isWriting = true;
    try {
      const hasCapacity = write(...args);
      const [chunk, encoding] = args;
      if (chunk instanceof Uint8Array) log.write(chunk);
      else if (typeof chunk === "string") log.write(Buffer.from(chunk, isEncoding(encoding) ? encoding : "utf8"));
      return hasCapacity;
    } finally {
      isWriting = false;
    }
  };
}

function isEncoding(value: unknown): value is BufferEncoding {
  return typeof value === "string" && Buffer.isEncoding(value);
}
