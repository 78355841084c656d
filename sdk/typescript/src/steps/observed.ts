/** A promise that knows whether anything has awaited it. `await` calls `then` only on a subclass. */
export class ObservedPromise<T> extends Promise<T> {
  observed = false;

  static override get [Symbol.species](): PromiseConstructor {
    return Promise;
  }

  /** Follows `source`. Its rejection never counts as unhandled. */
  static of<T>(source: Promise<T>): ObservedPromise<T> {
    const promise = new ObservedPromise<T>((resolve, reject) => void source.then(resolve, reject));
    promise.catch(() => {});
    promise.observed = false;
    return promise;
  }

  override then<A = T, B = never>(
    fulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    rejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.observed = true;
    return super.then(fulfilled, rejected);
  }
}
