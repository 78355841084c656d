import { performance } from "../clock";
import { MAX_HELD } from "../limits";

const MAX_TICKET = 2 ** 31 - 1;
const DEADLINE_BYTES = BigInt64Array.BYTES_PER_ELEMENT;

/**
 * Decides atomically which thread gets a prefetched package: the application's, to start it, or the connection
 * thread, to give it back. Packages can therefore move to other workers while a handler blocks the event loop, and a
 * package that has moved never starts here.
 *
 * A ticket is a serial number in a slot of shared memory. The first thread to clear the slot has claimed it.
 */
export class Tickets {
  readonly #slots: Int32Array;
  /** For each slot, its ticket if that may not start yet. */
  readonly #deferred: Int32Array;
  readonly #deadline: BigInt64Array;
  #last = 0;

  constructor(memory: SharedArrayBuffer) {
    const words = new Int32Array(memory, DEADLINE_BYTES);
    this.#slots = words.subarray(0, words.length / 2);
    this.#deferred = words.subarray(words.length / 2);
    this.#deadline = new BigInt64Array(memory, 0, 1);
  }

  /** Enough memory that a slot is always free. */
  static allocate(sessions: number): SharedArrayBuffer {
    return new SharedArrayBuffer(DEADLINE_BYTES + 2 * sessions * MAX_HELD * Int32Array.BYTES_PER_ELEMENT);
  }

  /** False while the prefetched packages may have been reassigned. A deadline also covers a suspended process. */
  get valid(): boolean {
    return performance.timeOrigin + performance.now() < Atomics.load(this.#deadline, 0);
  }

  /** Sets the deadline, by this thread's clock. Returns true if that has made expired tickets valid. */
  setDeadline(time: number): boolean {
    const previous = Atomics.exchange(this.#deadline, 0, BigInt(Math.floor(performance.timeOrigin + time)));
    return previous <= performance.timeOrigin + performance.now() && this.valid;
  }

  isClaimed(ticket: number): boolean {
    return Atomics.load(this.#slots, ticket % this.#slots.length) !== ticket;
  }

  isDeferred(ticket: number): boolean {
    if (ticket === 0 || this.isClaimed(ticket)) return false;
    return Atomics.load(this.#deferred, ticket % this.#slots.length) === ticket;
  }

  /** Only the connection thread defers tickets. Returns true if this one was deferred, and may start now. */
  setDeferred(ticket: number, deferred: boolean): boolean {
    if (this.isClaimed(ticket)) return false; // its slot may have been reused
    return Atomics.exchange(this.#deferred, ticket % this.#slots.length, deferred ? ticket : 0) === ticket && !deferred;
  }

  /** Only the connection thread issues tickets. */
  issue(): number {
    do this.#last = (this.#last % MAX_TICKET) + 1;
    while (Atomics.compareExchange(this.#slots, this.#last % this.#slots.length, 0, this.#last) !== 0);
    return this.#last;
  }

  /** Returns true for the first claim of a ticket. */
  claim(ticket: number): boolean {
    return ticket !== 0 && Atomics.compareExchange(this.#slots, ticket % this.#slots.length, ticket, 0) === ticket;
  }
}
