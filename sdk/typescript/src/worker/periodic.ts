/**
 * Keeps the schedules of periodic tasks in line with the code that is running.
 *
 * A schedule carries its application's name and a digest of its declaration. A worker lists the digests of its own
 * declarations in the labels of its session. One rule then covers deployments and rollbacks, without knowing which
 * release is newer: a schedule is neither changed nor deleted while a connected worker declares it.
 *
 * The Python SDK uses the same names and labels.
 */

import { createHash } from "node:crypto";
import type { Client } from "../client/client";
import type { NewSchedule } from "../client/types";
import { sleep } from "../clock";
import { clientError, isTransient, WharfError } from "../errors";
import type { Schedule } from "../generated/proto";
import { canonicalName, encodePackage, type NewPackage } from "../package";
import type { Level } from "../session/protocol";
import type { Timing } from "../task";

const APP_LABEL = "task.app";
const DIGEST_LABEL = "task.declaration";
const DIGESTS_PER_LABEL = 64;
const MAX_NAME_BYTES = 200;
const FIRST_PAUSE_MS = 250;
const MAX_PAUSE_MS = 10_000;

/** Whether a connected worker has this declaration. */
type IsLive = (schedule: Schedule | NewSchedule) => Promise<boolean>;

export class Schedules {
  readonly #declared = new Map<string, NewSchedule>();
  readonly #prefixes = new Set<string>();
  readonly #validated = new Set<string>();
  readonly #reported = new Set<string>();

  constructor(
    private readonly app: string,
    private readonly log: (level: Level, message: string) => void,
  ) {}

  /** Looks for the application's schedules in the namespace of this queue. */
  watch(queue: string): void {
    this.#prefixes.add(prefixOf(canonicalName(queue)));
  }

  declare(timing: Timing, pkg: NewPackage): void {
    encodePackage(pkg, undefined); // reports a misspelled option now
    const queue = canonicalName(pkg.queue);
    const name = nameOf(prefixOf(queue), pkg.kind!);
    if (this.#declared.has(name)) throw clientError(`there is already a periodic task named ${pkg.kind}`);
    const digest = hash(JSON.stringify([this.app, timing, pkg]));
    const labels = { ...pkg.labels, [APP_LABEL]: this.app, [DIGEST_LABEL]: digest };
    this.#declared.set(name, { ...timing, name, package: { ...pkg, queue, labels } } as NewSchedule);
  }

  labels(): Record<string, string> {
    const digests = [...this.#declared.values()].map(digestOf);
    const labels: Record<string, string> = {};
    for (let at = 0; at < digests.length; at += DIGESTS_PER_LABEL) {
      labels[`${DIGEST_LABEL}.${at}`] = digests.slice(at, at + DIGESTS_PER_LABEL).join();
    }
    return labels;
  }

  /** Rejects only if a declaration is invalid. */
  async maintain(client: Client, active: () => boolean): Promise<void> {
    for (let pause = FIRST_PAUSE_MS; ; pause = Math.min(1.5 * pause, MAX_PAUSE_MS)) {
      await sleep(pause);
      if (!active()) return;
      await this.reconcile(client, active);
    }
  }

  async reconcile(client: Client, active: () => boolean): Promise<void> {
    // Schedules are read before workers, and written only by connected ones, so a new one never looks abandoned.
    const stored = new Map<string, Schedule>();
    try {
      for (const prefix of this.#prefixes) {
        for await (const schedule of client.listSchedules({ prefix })) stored.set(schedule.name, schedule);
      }
    } catch (error) {
      // The worker's session reports an outage or an invalid token.
      if ((error as WharfError).code !== "PERMISSION_DENIED") return;
      // Repeated denials would fill the audit log and raise an alert.
      if (this.#declared.size === 0) this.#prefixes.clear();
    }
    const isLive = liveness(client);
    for (const name of new Set([...this.#declared.keys(), ...stored.keys()])) {
      const wanted = this.#declared.get(name);
      try {
        if (wanted) await this.#put(client, isLive, wanted, stored.get(name));
        else await this.#remove(client, isLive, stored.get(name)!);
      } catch (error) {
        if (!active()) return;
        if (!(error instanceof WharfError) || error.reason === "BAD_FIELD") {
          throw clientError(`schedule ${name} is invalid: ${(error as Error).message}`);
        }
        if (isTransient(error)) return;
        // Its queue does not exist yet, or another worker was faster.
        if (["NOT_FOUND", "ABORTED", "ALREADY_EXISTS"].includes(error.code)) continue;
        this.#report("error", `cannot update schedule ${name}: ${error.message}`);
      }
    }
  }

  async #put(client: Client, isLive: IsLive, wanted: NewSchedule, stored: Schedule | undefined): Promise<void> {
    const [{ name, package: pkg }, old] = [wanted, stored?.package];
    if ((stored && digestOf(stored) === digestOf(wanted)) || !(await isLive(wanted))) return;
    if (old && old.labels[APP_LABEL] !== this.app && (old.queue !== pkg.queue || old.kind !== pkg.kind)) {
      const remedy = "rename the task, or delete that schedule";
      this.#report("error", `cannot create schedule ${name}: it exists for queue ${old.queue}; ${remedy}`);
    } else if (stored && (await isLive(stored))) {
      if (this.#validated.has(name)) return;
      // A mistake should stop the deployment while the old workers still run.
      await client.createSchedule(wanted).catch((error: WharfError) => {
        if (error.reason !== "SCHEDULE_EXISTS") throw error;
      });
      this.#validated.add(name);
      this.log("info", `schedule ${name} will be updated once no worker has its current definition`);
    } else {
      const moves = old && old.queue !== pkg.queue;
      if (moves) await this.#cancelStranded(client, name, old.queue); // after the update, a failure would not be retried
      await client.createSchedule(wanted, { replace: !!stored });
      this.log("info", `${stored ? "updated" : "created"} schedule ${name}`);
      if (moves) await this.#cancelStranded(client, name, old.queue); // it may have fired in between
    }
  }

  /** An occurrence that waits in the task's former queue has no worker left to run it. */
  async #cancelStranded(client: Client, name: string, queue: string): Promise<void> {
    const labels = { "wharf.schedule": name };
    for await (const { id } of client.list(queue, { states: ["READY", "SCHEDULED"], labels })) {
      await client.cancel(queue, id, { reason: "the task has moved to another queue" });
      this.log("warn", `cancelled package ${queue}/${id}, because its task has moved to another queue`);
    }
  }

  /** A paused schedule stays, so that a rollback does not resume it. */
  async #remove(client: Client, isLive: IsLive, stored: Schedule): Promise<void> {
    if (stored.package?.labels[APP_LABEL] !== this.app || stored.paused || (await isLive(stored))) return;
    await client.deleteSchedule(stored.name, { ifRevision: stored.revision });
    this.log("info", `deleted schedule ${stored.name}, which no worker declares`);
  }

  #report(level: Level, message: string): void {
    if (!this.#reported.has(message)) this.log(level, message);
    this.#reported.add(message);
  }
}

/** Reads the workers of each queue once. */
function liveness(client: Client): IsLive {
  const byQueue = new Map<string, Set<string | undefined>>();
  return async (schedule) => {
    const { queue } = schedule.package!;
    if (!byQueue.has(queue)) {
      await client.getQueue(queue); // without the permission, the list would merely be empty
      const digests = [];
      for await (const { labels } of client.listWorkers({ queue })) {
        for (const key in labels) if (key.startsWith(DIGEST_LABEL)) digests.push(...labels[key]!.split(","));
      }
      byQueue.set(queue, new Set(digests));
    }
    return byQueue.get(queue)!.has(digestOf(schedule));
  };
}

function digestOf(schedule: Schedule | NewSchedule): string | undefined {
  return schedule.package?.labels?.[DIGEST_LABEL];
}

/** A schedule is in the namespace of its queue. */
function prefixOf(queue: string): string {
  return `${queue.slice(0, queue.indexOf("/") + 1)}task.`;
}

function nameOf(prefix: string, task: string): string {
  const name = prefix + task.replace(/[^\w.-]+/g, "-");
  if (name === prefix + task && name.length <= MAX_NAME_BYTES) return name;
  const suffix = `-${hash(task)}`;
  return name.slice(0, MAX_NAME_BYTES - suffix.length) + suffix;
}

function hash(text: string): string {
  return createHash("sha256").update(text).digest("hex").slice(0, 12);
}
