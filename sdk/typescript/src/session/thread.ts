/** The entry point of a worker's connection thread. */

import { workerData } from "node:worker_threads";
import { clearInterval, performance, setImmediate, setInterval, setTimeout } from "../clock";
import { clientError, isLeaseEnded, leaseLostError, type WharfError } from "../errors";
import { TICK_MS } from "../limits";
import { Nodes } from "../transport/nodes";
import { IDEMPOTENT, unary } from "../transport/unary";
import { held, type Lease } from "./lease";
import { MissingQueues } from "./missing";
import { serveProbes, type Health } from "./probes";
import { ProgressSender } from "./progress";
import { ALL_SLOTS, type Command, type Notice, type Settings, type Suspension, type ThreadData } from "./protocol";
import { Session, type SessionContext } from "./session";
import { StepCalls } from "./steps";
import { Tickets } from "./tickets";
import { Turns } from "./turns";

/** Under load, settlements accumulate for this long and are then sent in one message. */
const BATCH_MS = 1;
/** After a pause of this thread for this long, waiting responses may be out of date, so the sessions reconnect. */
const FROZEN_MS = 1_000;

class ConnectionThread implements SessionContext {
  readonly nodes: Nodes;
  readonly settings: Settings;
  readonly tickets: Tickets;
  readonly missing: MissingQueues = new MissingQueues(this);
  readonly loggedNotices = new Set<string>();
  hadSession = false;
  /** Separate connections, so that an upload on a slow link does not delay the streams. */
  readonly #uploadNodes: Nodes;
  readonly #steps: StepCalls;
  readonly #sessions: Session[] = [];
  readonly #batchSessions: Session[];
  readonly #turns: Turns;
  #timer: NodeJS.Timeout | undefined;
  #flushQueued = false;
  #flushedAt = performance.now();
  #settledAt = 0;
  #settlements = 0;
  #heartbeat = 0;
  #blockedMs = 0;
  #hung = false;
  #slots = ALL_SLOTS;
  /** Since when hung handlers have held every slot, or the event loop has been blocked beyond `maxSilence`. */
  #stuckSince: number | undefined;
  #finished = false;

  constructor(private readonly data: ThreadData) {
    this.nodes = new Nodes(data.config, () => this.hadSession);
    this.#uploadNodes = new Nodes(data.config, () => this.hadSession);
    this.#steps = new StepCalls(this.#uploadNodes, () => this.changed());
    this.settings = data.settings;
    this.tickets = new Tickets(data.tickets);
    this.#turns = new Turns(this.#sessions, data.settings.concurrency, data.runningBatches);
    for (const subscription of data.subscriptions) this.#sessions.push(new Session(subscription, this));
    this.#batchSessions = data.batches.map(({ queue, kind, size, wait }, batch) => {
      const flush = (): void => this.notify({ type: "flush", batch });
      return new Session([{ queue, kinds: kind === undefined ? [] : [kind] }], this, { size, wait, flush });
    });
    this.#sessions.push(...this.#batchSessions);
  }

  spareSlots(): number {
    return this.#turns.spareSlots();
  }

  async start(): Promise<void> {
    try {
      if (this.settings.probes) await serveProbes(this.settings.probes, () => this.#health());
    } catch (error) {
      return this.#finish(clientError(`cannot serve probes: ${(error as Error).message}`, "FAILED_PRECONDITION"));
    }
    this.#timer = setInterval(() => this.#tick(), TICK_MS);
    this.data.port.on("message", (command: Command) => {
      this.#execute(command);
      this.changed();
    });
    this.changed();
  }

  readonly notify = (notice: Notice): void => this.data.port.postMessage(notice);

  readonly upload = (lease: Lease, signal: AbortSignal): Promise<unknown> => {
    if (lease.pause) return lease.pause;
    if (lease.settlement?.kind === "suspend") return this.#steps.suspend(held(lease), lease.settlement, signal);
    return unary(this.#uploadNodes, "WorkerService/CompletePackage", { completion: lease.completion() }, IDEMPOTENT, {
      timeout: Infinity,
      signal,
    }).finally(() => this.changed());
  };

  changed(): void {
    if (this.#flushQueued) return;
    this.#flushQueued = true;
    const flush = (): void => {
      this.#flushQueued = false;
      this.#flush();
    };
    if (performance.now() - this.#settledAt < BATCH_MS) setTimeout(flush, BATCH_MS);
    else setImmediate(flush);
  }

  fail(error: WharfError): void {
    this.#finish(error);
  }

  #execute(command: Command): void {
    if (command.type === "drain") return this.#sessions.forEach((session) => session.drain());
    if (command.type === "confirm") return this.#sessions.forEach((session) => session.confirm(performance.now()));
    if (command.type === "started") return this.#batchSessions[command.batch]!.started(command.fence);
    if (command.type === "slots") {
      this.#slots = command.slots;
      this.#turns.hungHandlers = command.slots.hungHandlers;
      return;
    }
    const { fence } = command;
    if (command.type === "settle") this.#turns.slotFreed(performance.now());
    if (command.type === "settle" && command.settlement.kind === "suspend" && command.settlement.pauses) {
      void this.#pause(fence, command.settlement);
    }
    for (const session of this.#sessions) {
      const lease = session.leases.byFence.get(fence);
      if (!lease) continue;
      if (command.type === "checkpoint") return session.leases.checkpoint(lease, command);
      if (command.type === "record") return this.#record(lease, command);
      if (command.type === "progress") {
        return (lease.progress ??= new ProgressSender(this.#uploadNodes, held(lease))).report(command.report);
      }
      this.#settlements++;
      lease.maxAttempts = command.maxAttempts;
      return session.settle(lease, command.settlement, command.busyMs);
    }
    if (command.type === "checkpoint" || command.type === "record") {
      const answer = { serial: command.serial, error: leaseLostError("the lease has ended").toJSON() };
      this.notify(
        command.type === "record" ? { type: "recorded", ...answer } : { type: "checkpointed", fence, ...answer },
      );
    }
  }

  async #pause(fence: number, suspension: Suspension): Promise<void> {
    const lease = this.#sessions.map(({ leases }) => leases.byFence.get(fence)).find(Boolean);
    const revision = lease ? await (lease.pause = this.#steps.pause(held(lease), suspension)).catch(() => 0) : 0;
    this.notify({ type: "paused", fence, revision });
  }

  #record(lease: Lease, { serial, records }: Extract<Command, { type: "record" }>): void {
    this.#steps.record(held(lease), records).then(
      (receipt) => this.notify({ type: "recorded", serial, receipt }),
      (error: WharfError) => {
        if (isLeaseEnded(error)) for (const { leases } of this.#sessions) leases.revoke(lease.fence, error.message);
        this.notify({ type: "recorded", serial, error: error.toJSON() });
      },
    );
  }

  #tick(): void {
    this.#watchApplication();
    this.#drainTogether();
    this.#turns.tick(performance.now());
    for (const session of this.#sessions) session.tick(performance.now());
    this.#flush();
  }

  #watchApplication(): void {
    const heartbeat = Atomics.load(this.data.heartbeat, 0);
    this.#blockedMs = heartbeat === this.#heartbeat ? this.#blockedMs + TICK_MS : 0;
    this.#heartbeat = heartbeat;
    if (this.#hung === this.#blockedMs > this.settings.maxSilence) return;
    this.#hung = !this.#hung;
    for (const session of this.#sessions) session.suspend(this.#hung);
    if (this.#hung) {
      const message = `disconnected: the event loop was blocked for more than maxSilence (${this.settings.maxSilence} ms)`;
      this.notify({ type: "log", level: "error", message });
    }
  }

  #health(): Health {
    return {
      connected: this.#sessions.every(({ connected }) => connected),
      draining: this.#sessions.some(({ draining }) => draining),
      stuckSince: this.#stuckSince,
    };
  }

  #drainTogether(): void {
    const sessions = this.#sessions;
    const ended = this.settings.exitWhenEnded && sessions.every((session) => session.ended);
    if (ended || sessions.some((session) => session.draining)) for (const session of sessions) session.drain();
  }

  #flush(): void {
    if (this.#finished) return;
    const now = performance.now();
    const sessions = this.#sessions;
    if (now - this.#flushedAt > FROZEN_MS) for (const session of sessions) session.disconnect();
    this.#flushedAt = now;
    if (this.#settlements > 1) this.#settledAt = now;
    this.#settlements = 0;
    this.#stuckSince = this.#slots.stuck || this.#hung ? (this.#stuckSince ?? now) : undefined;
    this.#drainTogether();
    this.#steps.flush();
    this.#turns.advance(now);
    for (const session of sessions) {
      session.limit(this.#turns.allows(session) ? this.#slots.usable : 0, this.#slots.stuck);
      session.flush(now);
    }
    const deadline = Math.min(...sessions.map((session) => session.startDeadline(now)));
    if (this.tickets.setDeadline(deadline)) this.notify({ type: "wake" });
    if (sessions.every((session) => session.finished)) this.#finish();
  }

  #finish(error?: WharfError): void {
    this.#finished = true;
    clearInterval(this.#timer);
    for (const session of this.#sessions) session.disconnect();
    this.nodes.close();
    this.#uploadNodes.close();
    this.notify({ type: "finished", error: error?.toJSON() });
  }
}

void new ConnectionThread(workerData as ThreadData).start();
