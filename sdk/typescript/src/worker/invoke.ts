/** Runs one attempt without a cluster, with the encoding and limits of a real one. */

import { decodeContent, encodeContent, toBytes } from "../content";
import { clientError } from "../errors";
import * as proto from "../generated/proto";
import { canonicalName, encodePackage, newId, type NewPackage } from "../package";
import { decode, EMPTY } from "../wire/fields";
import { Attempt } from "./attempt";
import type { Handlers } from "./handlers";

/** The defaults of a queue. */
const MAX_ATTEMPTS = 5;
const PRIORITY = 4;

export interface InvokeOptions {
  /** Default: 1. */
  attempt?: number;
  /** What an earlier attempt passed to `saveCheckpoint`. */
  checkpoint?: unknown;
  /** The results of the packages that this one depends on. */
  inputs?: readonly unknown[];
  /** Cancels the attempt. */
  signal?: AbortSignal;
}

/** What a successful attempt would have sent to the cluster. */
export interface Invocation<Result = unknown> {
  /** Decoded as by `Submitted.result`. */
  result: Result;
  /** The packages from `addChild`, with decoded payloads. */
  children: (Omit<proto.NewPackage, "payload"> & { payload: unknown })[];
  checkpoints: Buffer[];
}

export function invoke(handlers: Handlers, input: NewPackage, options: InvokeOptions): Promise<Invocation> {
  const { attempt: number = 1, checkpoint, inputs = [], signal } = options;
  signal?.throwIfAborted();
  const pkg = toLeased(input, inputs);
  const registration = handlers.find(pkg.queue, pkg.kind);
  if (!registration) throw clientError(`queue ${pkg.queue} has no handler for the kind \`${pkg.kind}\``, "NOT_FOUND");
  const message = { fence: 1, attempt: number, checkpoint: toBytes(encodeContent(checkpoint).data) };
  const checkpoints: Buffer[] = [];
  return new Promise((resolve, reject) => {
    const abort = (): void => attempt.abort(signal?.reason as Error, { kind: "release" });
    const attempt: Attempt = new Attempt(pkg, message, {
      concurrency: 1,
      poll() {},
      aborted() {},
      log() {},
      vacate: () => signal?.removeEventListener("abort", abort),
      checkpoint(_, data) {
        checkpoints.push(toBytes(data));
        return Promise.resolve();
      },
      settle(_, settlement) {
        if (settlement.kind !== "done") {
          const message = (settlement.kind === "fail" && settlement.failure.message) || "the attempt failed";
          return reject(attempt.abortReason ?? (attempt.exception as Error | undefined) ?? clientError(message));
        }
        const result = decodeContent(toBytes(settlement.result.data), settlement.result.contentType);
        resolve({ result, children: (settlement.children ?? []).map(toChild), checkpoints });
      },
    });
    signal?.addEventListener("abort", abort);
    attempt.start(registration);
  });
}

function toLeased(input: NewPackage, results: readonly unknown[]): proto.Package {
  const sent = decode(proto.readNewPackage, encodePackage(input, undefined));
  const queue = canonicalName(sent.queue);
  const inputs = results.map(encodeContent).map(({ data, contentType }, index) => ({
    ...decode(proto.readInput, EMPTY),
    queue: sent.after[index]?.queue || queue,
    id: sent.after[index]?.id ?? newId(),
    completed: true,
    result: toBytes(data),
    resultContentType: contentType,
  }));
  return {
    ...decode(proto.readPackage, EMPTY),
    ...sent,
    queue,
    id: sent.id || newId(),
    priority: sent.priority ?? PRIORITY,
    maxAttempts: sent.maxAttempts || MAX_ATTEMPTS,
    createTime: new Date(),
    inputs,
  };
}

function toChild(bytes: Uint8Array): Invocation["children"][number] {
  const child = decode(proto.readNewPackage, bytes);
  return { ...child, payload: decodeContent(child.payload, child.contentType) };
}
