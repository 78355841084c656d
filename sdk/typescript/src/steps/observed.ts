/** A promise that knows whether anything has awaited it. `await` calls `then` only on a subclass. */
export class ObservedPromise<T> extends Promise<T> {
  observed = false;

  static override get [Symbol.species](): PromiseConstructor {
    return Promise;
  }

  /** Keeps a rejection from counting as unhandled. */
  ignoreRejection(): void {
    if (!this.observed) void super.then(undefined, () => {});
  }

  override then<A = T, B = never>(
    fulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    rejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.observed = true;
    return super.then(fulfilled, rejected);
  }
}
