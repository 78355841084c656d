/**
 * A package must not overtake an earlier one that has the same group or unique key in its queue, or that it names in
 * `after`. The server enforces this within one request, and the client across requests.
 */

import { clientError, isTransient, type WharfError } from "../errors";
import { toRef, type NewPackage } from "../package";

const NONE: readonly string[] = [];

function key(kind: string, queue: string | undefined, name: string | undefined): string {
  return `${kind}\0${queue?.replace(/^default\//, "")}\0${name}`;
}

/** The keys that order one package relative to others. */
export class Keys {
  /** The package must stay behind every earlier one that owns one of these keys. */
  readonly awaited = NONE;
  readonly #shared = NONE;
  readonly #queue: string;
  readonly #id: string;
  #owned: readonly string[] | undefined;

  constructor(queue: string, id: string, { group, uniqueKey, after }: Omit<NewPackage, "queue">) {
    this.#queue = queue;
    this.#id = id;
    if (group) this.#shared = [key("group", queue, group)];
    if (uniqueKey) this.#shared = [...this.#shared, key("unique", queue, uniqueKey)];
    const dependencies = after?.map(toRef).map((ref) => key("id", ref.queue || queue, ref.id));
    this.awaited = dependencies ? [...this.#shared, ...dependencies] : this.#shared;
  }

  get owned(): readonly string[] {
    return (this.#owned ??= [...this.#shared, key("id", this.#queue, this.#id)]);
  }
}

/** True if the caller may submit the package again after this error, so that later ones must not overtake it. */
export function isRetryable(error: WharfError): boolean {
  return isTransient(error) || error.retryAfter !== undefined || error.outcomeUnknown;
}

/** The keys of packages that failed for a retryable reason. */
export class Stopped {
  readonly #errors = new Map<string, WharfError>();

  stop(keys: Keys, error: WharfError): void {
    for (const owned of keys.owned) this.#errors.set(owned, error);
  }

  /** Returns the error for a package that must follow one that failed, and then stops its keys too. */
  check(keys: Keys): WharfError | undefined {
    for (const awaited of keys.awaited) {
      const error = this.#errors.get(awaited);
      if (!error) continue;
      this.stop(keys, error);
      if (!error.outcomeUnknown) return error;
      return clientError("an earlier package that this one must follow was not confirmed", "UNAVAILABLE");
    }
    return undefined;
  }
}
