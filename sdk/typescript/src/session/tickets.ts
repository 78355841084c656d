import { MAX_HELD } from "../limits";

const MAX_TICKET = 2 ** 31 - 1;

/**
 * Decides atomically which thread gets a prefetched package: the application's, to start it, or the connection
 * thread, to give it back. Packages can therefore move to other workers while a handler blocks the event loop, and a
 * package that has moved never starts here.
 *
 * A ticket is a serial number in a slot of shared memory. The first thread to clear the slot has claimed it.
 */
export class Tickets {
  readonly #slots: Int32Array;
  #last = 0;

  constructor(memory: SharedArrayBuffer) {
    this.#slots = new Int32Array(memory);
  }

  /** Enough memory that a slot is always free. */
  static allocate(sessions: number): SharedArrayBuffer {
    return new SharedArrayBuffer(sessions * MAX_HELD * Int32Array.BYTES_PER_ELEMENT);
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
