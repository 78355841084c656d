// Random deployments of periodic tasks, against a model of the cluster. Before each call of a worker, other workers can
// start, stop and reconcile, an operator can pause a schedule, or the worker can crash. A write can lose its response.

import assert from "node:assert/strict";
import { test } from "node:test";
import { createError } from "../dist/errors.js";
import { Schedules } from "../dist/worker/periodic.js";

const KINDS = ["a", "b", "c"];
const FOREIGN = { name: "task.other", revision: 0, package: { queue: "p", labels: { "task.app": "other" } } };
const failure = (code, reason = "") => createError({ code, reason, message: code });
const matches = (stored, { cron, queue }) => stored?.cron === cron && stored.package.queue === queue;

class World {
  schedules = new Map([[FOREIGN.name, FOREIGN]]);
  paused = new Set();
  connected = new Set();
  reconciling = new Set();
  writes = [];
  revision = 0;
  calm = false;

  constructor(seed) {
    this.random = () => (seed = (Math.imul(seed, 1664525) + 1013904223) >>> 0) / 2 ** 32;
    const task = (kind) => ({ kind, queue: this.choose(["p", "q"]), cron: this.choose(["@daily", "@hourly"]) });
    this.releases = KINDS.map((omitted) => KINDS.filter((kind) => kind !== omitted).map(task));
  }

  choose = ([...items]) => items[Math.floor(this.random() * items.length)];
  happens = (probability) => !this.calm && this.random() < probability;
  store = (schedule) => this.schedules.set(schedule.name, { ...schedule, revision: ++this.revision });

  async event() {
    const action = this.choose(["start", "stop", "pause", "reconcile", "reconcile"]);
    const [worker, name] = [this.choose(this.connected), `task.${this.choose(KINDS)}`];
    if (action === "start" && this.connected.size < 3) this.connected.add(new Worker(this, this.choose(this.releases)));
    if (action === "stop") this.connected.delete(worker);
    if (action === "pause" && this.schedules.has(name)) {
      if (!this.paused.delete(name)) this.paused.add(name);
      this.store({ ...this.schedules.get(name), paused: this.paused.has(name) });
    }
    if (action === "reconcile" && !this.reconciling.has(worker) && this.reconciling.size < 2) await worker?.reconcile();
  }

  /** Without faults, two rounds reach a state that no worker changes. */
  async settle() {
    let before;
    for (let round = 0; round < 3; round++) {
      before = this.writes.length;
      for (const worker of this.connected) await worker.reconcile();
    }
    assert.equal(this.writes.length, before);
  }
}

/** The real `Schedules` of a worker, and the client that it calls. */
class Worker {
  constructor(world, release) {
    const schedules = new Schedules("shop", (level, message) => assert.notEqual(level, "error", message));
    schedules.watch("p");
    for (const { cron, ...pkg } of release) schedules.declare({ cron }, pkg);
    Object.assign(this, { world, release, schedules, labels: schedules.labels() });
  }

  async reconcile() {
    this.world.reconciling.add(this);
    await this.schedules.reconcile(this, () => true);
    this.world.reconciling.delete(this);
  }

  async interrupt() {
    while (this.world.happens(0.4)) await this.world.event();
    if (!this.world.happens(0.05)) return;
    if (this.world.happens(0.5)) this.world.connected.delete(this);
    throw failure("UNAVAILABLE");
  }

  /** A worker cannot know what has changed since it read the schedules. Convergence covers that. */
  record(action, old) {
    const tasks = this.read.workers.filter((one) => this.world.connected.has(one)).flatMap((one) => one.release);
    const declared = tasks.some((task) => matches(old, task) && task.kind === old.package.kind);
    const wrong =
      old === FOREIGN || (declared && this.read.schedules.includes(old)) || (action === "delete" && old.paused);
    this.world.writes.push({ action, old, wrong });
  }

  async *listSchedules() {
    await this.interrupt();
    this.read = { schedules: [...this.world.schedules.values()], workers: [...this.world.connected] };
    yield* this.read.schedules;
  }

  getQueue = () => this.interrupt();
  list = () => [];

  async *listWorkers({ queue }) {
    await this.interrupt();
    yield* [...this.world.connected].filter(({ release }) => release.some((task) => task.queue === queue));
  }

  async createSchedule(schedule, { replace } = {}) {
    await this.interrupt();
    const old = this.world.schedules.get(schedule.name);
    if (old && !replace) throw failure("ALREADY_EXISTS", "SCHEDULE_EXISTS");
    this.record(old ? "update" : "create", old);
    this.world.store({ ...schedule, paused: old?.paused });
    await this.interrupt();
  }

  async deleteSchedule(name, { ifRevision } = {}) {
    await this.interrupt();
    const old = this.world.schedules.get(name);
    if (!old) throw failure("NOT_FOUND");
    if ((ifRevision ?? old.revision) !== old.revision) throw failure("ABORTED");
    this.record("delete", old);
    this.world.schedules.delete(name);
    await this.interrupt();
  }
}

for (let seed = 0; seed < 10; seed++) {
  test(`deployments converge and keep pauses, seed ${seed}`, async () => {
    const world = new World(seed);
    for (let events = 0; events < 600; events++) await world.event();
    world.calm = true;
    const final = new Worker(world, world.releases[0]);
    world.connected.add(final);
    await world.settle(); // overlapping releases do not fight
    world.connected = new Set([final]);
    await world.settle();
    for (const task of final.release) assert.ok(matches(world.schedules.get(`task.${task.kind}`), task));
    assert.deepEqual(new Set(world.schedules.keys()), new Set([FOREIGN.name, "task.b", "task.c", ...world.paused]));
    assert.ifError(world.writes.find(({ wrong }) => wrong));
    assert.ok(world.writes.some(({ action }) => action === "delete"));
  });
}
