/** Collects the packages of one batch handler. */

import type { Delivery } from "../generated/proto";
import type { Tickets } from "../session/tickets";
import type { BatchRegistration } from "./handlers";

export class Batcher {
  /** The connection thread can still take these back. */
  #filling: { message: Delivery; ticket: number; due: number }[] = [];
  /** Parts of failed batches, which run again. Their tickets are claimed. */
  #halves: Delivery[][] = [];

  constructor(
    readonly registration: BatchRegistration,
    private readonly tickets: Tickets,
  ) {}

  get nextFence(): number {
    return (this.#halves[0]?.[0] ?? this.#filling[0]?.message)?.fence ?? Infinity;
  }

  get halves(): number {
    return this.#halves.length;
  }

  add(message: Delivery, ticket: number, now: number): void {
    // A redelivery has waited before, and nothing joins a batch of suspects.
    this.#filling.push({ message, ticket, due: message.redeliveries > 0 ? now : now + this.registration.wait });
  }

  /** When the next batch can run. */
  due(): number {
    this.#filling = this.#filling.filter(({ ticket }) => !this.tickets.isClaimed(ticket));
    if (this.#halves.length > 0) return 0;
    const last = this.#filling[this.registration.size - 1] ?? this.#filling.at(-1);
    if (last && this.tickets.isDeferred(last.ticket)) return Infinity;
    if (this.#filling.length >= this.registration.size) return 0;
    return this.#filling.reduce((first, { due }) => Math.min(first, due), Infinity);
  }

  flush(): void {
    for (const entry of this.#filling) entry.due = 0;
  }

  take(): Delivery[] {
    return this.#halves.shift() ?? this.#claim(this.#filling.splice(0, this.registration.size));
  }

  split(messages: Delivery[]): void {
    const middle = messages.length >> 1;
    this.#halves.push(...[messages.slice(0, middle), messages.slice(middle)].filter((half) => half.length > 0));
  }

  remove(matches: (message: Delivery) => boolean): Delivery[] {
    const removed = this.#halves.flat().filter(matches);
    this.#halves = this.#halves.map((half) => half.filter((one) => !matches(one))).filter((half) => half.length > 0);
    return [...removed, ...this.#claim(this.#filling.filter(({ message }) => matches(message)))];
  }

  #claim(entries: { message: Delivery; ticket: number }[]): Delivery[] {
    return entries.filter(({ ticket }) => this.tickets.claim(ticket)).map(({ message }) => message);
  }
}
