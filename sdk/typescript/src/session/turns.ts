/**
 * Shares one concurrency limit among several sessions. A worker has several with batch handlers, or if it has more
 * queues and kinds than one session can take.
 *
 * The cluster runs the timers of each session's oldest leases, so it would charge attempts to a package that only waits
 * for a slot. When one waits, all sessions release their unstarted packages and pause. Once a slot is free, the session
 * that has waited longest resumes before the others.
 */

import type { Session } from "./session";

/** Longer than the prefetch of fast handlers, which therefore never pause. */
const MAX_WAIT_MS = 250;
const HEAD_START_MS = 250;

export class Turns {
  /** See `Slots`. */
  hungHandlers = 0;
  /** In order of waiting. */
  readonly #waiting = new Set<Session>();
  #full = false;
  /** When a slot was last free. */
  #freeAt = 0;
  #turn: { session: Session; fence: number; until: number } | undefined;

  constructor(
    private readonly sessions: readonly Session[],
    private readonly concurrency: number,
    private readonly runningBatches: Int32Array,
  ) {}

  allows(session: Session): boolean {
    return !this.#full && (this.#turn?.session ?? session) === session;
  }

  slotFreed(now: number): void {
    this.#freeAt = now;
  }

  /** Looks for packages that wait although the cluster treats them as running. */
  tick(now: number): void {
    if (this.sessions.length === 1 || this.#freeSlots() > 0) return this.slotFreed(now);
    for (const session of this.sessions) {
      // A batch goes on filling only beside fast handlers.
      const filling = now - this.#freeAt < MAX_WAIT_MS ? (session.batch?.wait ?? 0) : 0;
      if (session.leases.longestWait(this.concurrency, now) < MAX_WAIT_MS + filling) continue;
      this.#waiting.add(session);
      this.#full = true;
    }
  }

  advance(now: number): void {
    const turn = this.#turn;
    if (turn && (now >= turn.until || turn.session.receivedFence > turn.fence)) this.#turn = undefined;
    const [session] = this.#waiting;
    if (!this.#full || !session || this.#freeSlots() <= 0) return;
    this.#full = false;
    this.#waiting.delete(session);
    this.#turn = { session, fence: session.receivedFence, until: now + HEAD_START_MS };
  }

  /** The free slots that no half of a failed batch waits for. */
  spareSlots(): number {
    return Math.max(0, this.#freeSlots() - Atomics.load(this.runningBatches, 1));
  }

  #freeSlots(): number {
    const plain = this.sessions.reduce((sum, { leases, batch }) => sum + (batch ? 0 : leases.running().length), 0);
    return this.concurrency - plain - this.hungHandlers - Atomics.load(this.runningBatches, 0);
  }
}
