import { clientError } from "../errors";
import type { NewPackage } from "../package";

/** A package on its way to the cluster. For `publish`, the queue is empty. */
export interface OutgoingPackage extends NewPackage {
  readonly id: string;
  labels: Record<string, string>;
}

/**
 * Wraps the submit of one package. It can change the package before it calls `next`, or throw instead. `next` settles
 * with the outcome. Middleware can replace an error, but cannot turn a failure into a success or the reverse.
 *
 * @example
 * const tenant: SubmitMiddleware = (pkg, next) => {
 *   pkg.labels.tenant = currentTenant();
 *   return next();
 * };
 */
export type SubmitMiddleware = (pkg: OutgoingPackage, next: () => Promise<unknown>) => unknown;

export type Identified = NewPackage & { id: string };

/** Calls `send` at most once, inside the middleware. */
export function intercept<T>(
  middleware: readonly SubmitMiddleware[],
  original: Identified,
  send: (pkg: Identified) => Promise<T>,
): Promise<T> {
  if (middleware.length === 0) return send(original);
  const pkg = { ...original, labels: { ...original.labels } };

  async function run(index: number): Promise<T> {
    const layer = middleware[index];
    if (!layer) return send({ ...pkg, id: original.id });
    let inner: Promise<T> | undefined;
    const next = (): Promise<T> => {
      (inner ??= run(index + 1)).catch(() => {}); // awaited below, even if the middleware ignores it
      return inner;
    };
    try {
      await layer(pkg, next);
    } catch (error) {
      // Setting `inner` keeps a late `next` from sending a package that was reported as failed.
      await (inner ??= Promise.reject(new Error("the submit has already failed"))).catch(() => {
        throw error;
      });
      process.emitWarning(
        `wharf: submit middleware failed after package ${original.id} was accepted: ${String(error)}`,
      );
    }
    return (inner ??= Promise.reject(clientError("submit middleware returned without calling next()")));
  }

  return run(0);
}
