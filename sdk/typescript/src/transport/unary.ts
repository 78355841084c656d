/** One unary call with its retries and deadline. */

import { clearTimeout, performance, setTimeout } from "../clock";
import { positive } from "../config";
import { clientError, createError, deadlineError, withOutcome, type WharfError } from "../errors";
import { RPCS, type Rpcs, type UnaryRpcs } from "../generated/proto";
import { BATCH_BYTES, MAX_MESSAGE_BYTES, MAX_TIMER_MS } from "../limits";
import { encode, type Write } from "../wire/fields";
import type { Call, CallListener, Connection } from "./connection";
import type { Nodes } from "./nodes";
import { isRefusal, Retry, retryMargin } from "./retry";

export interface CallOptions {
  /** Milliseconds for the call and its retries. Default: the client's `timeout`, or no limit for calls that wait. */
  timeout?: number;
  /** Aborts the call, which then rejects with the signal's reason. */
  signal?: AbortSignal;
}

export interface Policy {
  /** A `read` changes nothing. A call that is `once` is repeated only if it was certainly not applied. */
  effect: "read" | "idempotent" | "once";
  /** The server may take any time to respond. */
  waits?: boolean;
  /** Returns true to retry after an error that is otherwise final. */
  recover?: (error: WharfError) => boolean;
  /** Returns true to stop after an error that is otherwise retried. */
  giveUp?: (error: WharfError) => boolean;
}

export const READ: Policy = { effect: "read" };
export const WAIT: Policy = { effect: "read", waits: true };
export const IDEMPOTENT: Policy = { effect: "idempotent" };
export const ONCE: Policy = { effect: "once" };

/** After an unknown outcome, a retry with `ifRevision` would be rejected because of the first attempt's change. */
export function unlessConditional({ ifRevision }: { ifRevision?: number }): Policy {
  return ifRevision === undefined ? IDEMPOTENT : ONCE;
}

export function encodeRequest<M extends keyof Rpcs>(method: M, request: Rpcs[M]["request"]): Buffer {
  const write: Write<Rpcs[M]["request"]> = RPCS[method].write;
  const bytes = encode(write, request);
  if (bytes.length <= MAX_MESSAGE_BYTES) return bytes;
  throw clientError(`the request has ${bytes.length} bytes; the limit is ${MAX_MESSAGE_BYTES}`);
}

function unsupported(method: string, error: WharfError): WharfError {
  const message = `the server does not support ${method}; upgrade all nodes (${error.message})`;
  return error.reason ? error : createError({ ...error.toJSON(), message });
}

export function unary<M extends keyof UnaryRpcs>(
  nodes: Nodes,
  method: M,
  request: Rpcs[M]["request"],
  { effect, waits, recover, giveUp }: Policy,
  { timeout, signal }: CallOptions & { timeout: number },
): Promise<Rpcs[M]["response"]> {
  return new Promise((resolve, reject: (error: Error) => void) => {
    signal?.throwIfAborted();
    const bytes = encodeRequest(method, request);
    const retry = new Retry(nodes);
    let connection: Connection | undefined;
    let call: Call | undefined;
    let pause: NodeJS.Timeout | undefined;
    let lastError: WharfError | undefined;
    /** It stays the cause of the failure while only other nodes are unreachable. */
    let refusal: { error: WharfError; addr: string; margin: number } | undefined;
    let unknown = false;
    let ended = false;
    const expiresAt = performance.now() + timeout;

    const deadline = positive(timeout, "timeout") <= MAX_TIMER_MS ? setTimeout(expire, timeout) : undefined;
    signal?.addEventListener("abort", abort);
    attempt();

    function cleanUp(): void {
      ended = true;
      if (call && connection && !waits) nodes.abandoned(connection);
      call?.cancel();
      clearTimeout(pause);
      clearTimeout(deadline);
      signal?.removeEventListener("abort", abort);
    }

    function abort(): void {
      cleanUp();
      reject(signal?.reason as Error);
    }

    function fail(error: WharfError): void {
      cleanUp();
      reject(withOutcome(error, effect !== "read" && (unknown || error.outcomeUnknown)));
    }

    function expire(): void {
      const sent = call !== undefined && connection?.ready === true;
      const late = deadlineError(`${method} did not finish within ${timeout} ms`, sent);
      fail(sent && waits ? late : withOutcome(refusal?.error ?? lastError ?? late, sent));
    }

    function attempt(): void {
      if (ended || nodes.searching(attempt)) return;
      const startedAt = performance.now();
      if (refusal && expiresAt - startedAt < refusal.margin) return fail(refusal.error);
      let response: Rpcs[M]["response"] | undefined;
      try {
        connection = waits ? nodes.forLongCall() : nodes.pick();
      } catch (error) {
        return fail(error as WharfError);
      }
      const { addr } = connection;
      const listener: CallListener<Rpcs[M]["response"]> = {
        message: (message) => (response = message),
        end(error) {
          call = undefined;
          if (!error && response) {
            cleanUp();
            return resolve(response);
          }
          lastError = error ?? withOutcome(clientError(`${addr} sent no response`, "INTERNAL"), true);
          unknown ||= lastError.outcomeUnknown;
          if (lastError.code === "UNIMPLEMENTED") return fail(unsupported(method, lastError));
          const retryable = retry.allows(lastError, addr) || recover?.(lastError);
          if (!retryable || giveUp?.(lastError) || (effect === "once" && unknown)) return fail(lastError);
          if (isRefusal(lastError)) {
            refusal = { error: lastError, addr, margin: retryMargin(timeout, performance.now() - startedAt) };
          } else if (refusal?.addr === addr) {
            refusal = undefined;
          }
          pause = setTimeout(attempt, retry.after(lastError));
        },
      };
      call = connection.open(method, listener, waits || bytes.length > BATCH_BYTES);
      if (!waits && effect !== "once") call.expect(retry.patience);
      call.write(bytes);
      call.closeSend();
    }
  });
}
