/**
 * Collects the packages of one batch handler.
 *
 * The cluster charges every lease that reaches `maxRun`, so a package is released once it has waited, or shared a call,
 * for a third of that.
 */

import type { Delivery } from "../generated/proto";
import { QUEUE_POLL_MS } from "../limits";
import type { QueueState } from "../session/protocol";
import type { Tickets } from "../session/tickets";
import type { BatchRegistration } from "./handlers";

/** Bounds the batch sizes kept for released packages, which may go to other workers. */
const MAX_REMEMBERED = 10_000;

interface Batch {
  messages: Delivery[];
  /** When its oldest package arrived. */
  since: number;
}

export class Batcher {
  queue: QueueState = { sealed: false, maxRun: Infinity };
  /** The connection thread can still take these back. */
  #filling: { message: Delivery; ticket: number; since: number }[] = [];
  /** Parts of batches that failed or took too long. Their tickets are claimed. */
  #halves: (Batch & { size: number })[] = [];
  readonly #sizes = new Map<string, number>();
  #draining = false;

  constructor(
    readonly registration: BatchRegistration,
    private readonly tickets: Tickets,
  ) {}

  get nextFence(): number {
    return (this.#halves[0]?.messages[0] ?? this.#filling[0]?.message)?.fence ?? Infinity;
  }

  get limit(): number {
    return this.queue.maxRun / 3;
  }

  add(message: Delivery, ticket: number, since: number): void {
    const size = message.redeliveries > 0 && this.#sizes.get(message.package!.id);
    if (!size) return void this.#filling.push({ message, ticket, since });
    if (!this.tickets.claim(ticket)) return;
    this.#sizes.delete(message.package!.id);
    const last = this.#halves.at(-1);
    if (last?.size === size && last.messages.length < size) last.messages.push(message);
    else this.#halves.push({ messages: [message], since, size });
  }

  /** When the next batch can run. */
  due(): number {
    this.#filling = this.#filling.filter(({ ticket }) => !this.tickets.isClaimed(ticket));
    if (this.#halves.length > 0 || this.#filling.length >= this.registration.size) return 0;
    const [oldest] = this.#filling;
    if (!oldest) return Infinity;
    const { wait } = this.registration;
    // Redeliveries do not wait. After a crash, the cluster delivers the suspects one at a time.
    if (this.#draining || this.#filling.some(({ message }) => message.redeliveries > 0)) return 0;
    if (this.limit <= wait && this.limit !== Infinity) return 0;
    // A sealed queue cannot end while a partial batch is leased.
    return oldest.since + Math.min(wait, this.queue.sealed ? QUEUE_POLL_MS : Infinity);
  }

  stopWaiting(): void {
    this.#draining = true;
  }

  take(): Batch {
    const since = this.#filling[0]?.since ?? 0;
    return this.#halves.shift() ?? { messages: this.#claim(this.#filling.splice(0, this.registration.size)), since };
  }

  split(all: Delivery[], since: number): void {
    const middle = all.length >> 1;
    for (const messages of [all.slice(0, middle), all.slice(middle)]) {
      if (messages.length > 0) this.#halves.push({ messages, since, size: messages.length });
    }
  }

  /** Sets the batch size for the next delivery of these packages. */
  remember(messages: Delivery[], size: number): void {
    if (this.#sizes.size + messages.length > MAX_REMEMBERED) this.#sizes.clear();
    for (const message of messages) this.#sizes.set(message.package!.id, size);
  }

  /** Removes the packages that have waited too long. */
  expire(now: number): Delivery[] {
    const isLate = ({ since }: { since: number }): boolean => now - since >= this.limit;
    const [halves, filling] = [this.#halves.filter(isLate), this.#filling.filter(isLate)];
    this.#halves = this.#halves.filter((half) => !isLate(half));
    this.#filling.splice(0, filling.length);
    for (const { messages, size } of halves) this.remember(messages, size);
    return [...halves.flatMap(({ messages }) => messages), ...this.#claim(filling)];
  }

  remove(matches: (message: Delivery) => boolean): Delivery[] {
    const removed = this.#halves.flatMap(({ messages }) => messages.filter(matches));
    for (const half of this.#halves) half.messages = half.messages.filter((one) => !matches(one));
    this.#halves = this.#halves.filter(({ messages }) => messages.length > 0);
    return [...removed, ...this.#claim(this.#filling.filter(({ message }) => matches(message)))];
  }

  #claim(entries: { message: Delivery; ticket: number }[]): Delivery[] {
    return entries.filter(({ ticket }) => this.tickets.claim(ticket)).map(({ message }) => message);
  }
}
