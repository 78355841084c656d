/**
 * Detects a race between waits. A suspension lasts until all its waits have finished, so the race might never end.
 *
 * `Promise.race` and `Promise.any` pass one resolve function to the `then` of every promise, unlike `Promise.all`.
 */

export interface Racer {
  name: string;
  /** Children always finish, and a race between them is how a pool limits its concurrency. */
  isChild: boolean;
}

export class Races {
  readonly #byResolver = new WeakMap<object, Racer>();

  constructor(private readonly onRace: (first: string, second: string) => void) {}

  /** Patches the instance, because the combinators would wrap a subclass in a promise of their own. */
  watch<T>(racer: Racer, promise: Promise<T>): Promise<T> {
    const then = promise.then.bind(promise);
    promise.then = (fulfilled, rejected) => {
      if (typeof fulfilled === "function" && isResolver(fulfilled)) {
        const other = this.#byResolver.get(fulfilled);
        if (other && other !== racer && !(other.isChild && racer.isChild)) this.onRace(other.name, racer.name);
        this.#byResolver.set(fulfilled, racer);
      }
      return this.watch(racer, then(fulfilled, rejected));
    };
    return promise;
  }
}

function isResolver(callback: (value: never) => unknown): boolean {
  return callback.name === "" && callback.toString().endsWith("{ [native code] }");
}
