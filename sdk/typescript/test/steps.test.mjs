// Durable steps, signals and progress on real nodes.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { ChildFailedError, LeaseLostError, SignalTimeoutError, StepConflictError } from "wharf";
import { gate, sharedNode, until } from "./support/fixtures.mjs";

const HOUR = 3_600_000;
const node = sharedNode();
const suspended = (job) => until(async () => (await job.get()).suspended);
const summary = async (job) => (await job.steps()).map(({ name, status }) => `${name} ${status}`);

/** Submits one package to a new queue, whose children of the kind `double` reject negative numbers. */
async function start(t, handler) {
  const queue = await node.queue({ maxAttempts: 2, backoff: { initial: 1 } });
  const double = (pkg) => (assert.ok(pkg.json() >= 0, "negative"), 2 * pkg.json());
  const running = node.worker(t, (worker) => worker.handler(queue, handler).handler(queue, { kind: "double" }, double));
  return { ...running, queue, job: await node.client.submit(queue) };
}

test("a job sleeps, waits and calls within one attempt and one slot", async (t) => {
  const keys = [];
  const { job, logs } = await start(t, async (pkg) => {
    const n = await pkg.step("charge", () => keys.push(pkg.idempotencyKey("charge")));
    const approval = await pkg.waitSignal("approved", { timeout: HOUR });
    await pkg.sleep("cooling-off", 10);
    await pkg.sleepUntil("past", new Date(1));
    const label = await pkg.call("label", pkg.queue, n, { kind: "double" });
    return [
      approval,
      await pkg.waitSignal("early"),
      label,
      pkg.attempt,
      pkg.redeliveries,
      pkg.idempotencyKey("charge"),
    ];
  });
  await job.signal("early", { a: 1 });
  assert.equal((await job.signal("early", { a: 1 })).duplicate, true);
  await assert.rejects(job.signal("early", 2), StepConflictError);
  await suspended(job);
  assert.equal((await node.client.getQueue(job.queue)).stats.suspended, 1);
  assert.equal((await job.steps()).find(({ name }) => name === "charge").decode(), 1);
  await node.cluster.run("signal", job.queue, job.id, "approved", "yes");
  const runId = `${job.queue}/${job.id}@${(await job.get()).createTime.getTime()}`;
  const key = createHash("sha256").update(`${runId}\ncharge`).digest("hex").slice(0, 32);
  assert.deepEqual([await job.result(), keys], [["yes", { a: 1 }, 2, 1, 4, key], [key]]);
  assert.doesNotMatch(logs.join(), /failed|discarded/);
});

test("callAll returns results in order, and failures as values or errors", async (t) => {
  const { job } = await start(t, async (pkg) => {
    const children = [3, -1, 1].map((payload) => ({ queue: pkg.queue, kind: "double", payload }));
    const [a, failure, b] = await pkg.callAll("values", children, { returnErrors: true });
    assert.deepEqual([a, failure.constructor, b, await pkg.callAll("none", [])], [6, ChildFailedError, 2, []]);
    assert.equal((await node.client.get(failure.queue, failure.id)).state, "DEAD");
    await pkg.callAll("errors", children);
  });
  const { state, lastFailure } = await job.wait();
  assert.deepEqual([state, lastFailure.code], ["DEAD", "CHILD_FAILED"], lastFailure.message);
  assert.match(lastFailure.message, /negative/);
});

test("a timeout can be caught, and a retry resumes at one that was not", async (t) => {
  const { job } = await start(t, async (pkg) => {
    await assert.rejects(pkg.waitSignal("go", { timeout: 1 }), SignalTimeoutError);
    return pkg.waitSignal("go", { timeout: 1, name: "again" });
  });
  assert.equal((await job.wait()).lastFailure.code, "SIGNAL_TIMEOUT");
  await job.signal("go", "late");
  await node.client.retry(job.queue, job.id);
  assert.equal(await job.result(), "late");
});

test("a compensated step does not run again, and throws the same class", async (t) => {
  class Declined extends Error {
    status = 402;
  }
  const ran = [];
  const { job } = await start(t, async (pkg) => {
    try {
      await pkg.step("ship", () => (ran.push("ship"), Promise.reject(new Declined("no"))), { errors: [Declined] });
    } catch (error) {
      ran.push(error instanceof Declined && error.status);
      await pkg.step("refund", () => ran.push("refund"));
      await pkg.sleep("replay", 1);
      throw error;
    }
  });
  assert.deepEqual([(await job.wait()).state, ran], ["DEAD", ["ship", 402, "refund", 402]]);
  assert.deepEqual(await summary(job), ["ship FAILED", "refund COMPLETED", "replay COMPLETED"]);
});

test("an unhandled failure is retried, even if another branch has started steps since", async (t) => {
  const { job } = await start(t, (pkg) => {
    const others = async () => {
      for (const name of "abc") await pkg.step(name, turn);
      return pkg.step("last", () => pkg.attempt);
    };
    return Promise.all([pkg.step("flaky", () => (assert.equal(pkg.attempt, 2), "ok")), others()]);
  });
  assert.deepEqual(await job.result(), ["ok", 1]);
});

for (const [code, handler] of [
  ["STEP_LIMIT", (pkg) => Promise.allSettled([..."ab"].map((name) => pkg.step(name, () => Buffer.alloc(1_200_000))))],
  ["STEP_REPEATED", (pkg) => pkg.step("a", turn).then(() => pkg.step("a", turn))],
  ["STEP_NESTED", (pkg) => pkg.step("a", () => pkg.step("b", turn))],
  ["STEP_INVALID", (pkg) => pkg.step("a", () => 1n)],
]) {
  test(`${code} ends the package on attempt 1`, async (t) => {
    let last;
    const { job } = await start(t, (pkg) => handler((last = pkg)));
    const { state, lastFailure } = await job.wait();
    assert.deepEqual([state, lastFailure.code, last.attempt], ["DEAD", code, 1]);
  });
}

test("a snooze spends no attempt, and keeps the last progress and checkpoint", async (t) => {
  const seen = gate();
  const { job, queue } = await start(t, async (pkg) => {
    if (pkg.redeliveries > 0) return [pkg.attempt, String(pkg.checkpoint)];
    for (let n = 1; n <= 1_000; n++) pkg.progress(n / 2_000, `row ${n}`);
    await seen.opened;
    pkg.progress(0.75, "waiting");
    pkg.saveCheckpoint("saved");
    pkg.snooze(HOUR);
  });
  await until(async () => (await job.get()).progress?.message === "row 1000");
  seen.open();
  await suspended(job);
  assert.equal((await job.get()).progress.fraction, 0.75);
  await node.client.runNow({ queue });
  assert.deepEqual(await job.result(), [1, "saved"]);
});

test("a cancelled package starts no further step", async (t) => {
  const ended = gate();
  await start(t, async (pkg) => {
    const first = await pkg
      .step("a", async () => void (await node.client.cancel(pkg.queue, pkg.id)))
      .catch((error) => error);
    const second = await pkg.step("b", assert.fail).catch((error) => error);
    ended.open([first?.constructor, second.constructor, pkg.signal.aborted]);
  });
  assert.deepEqual(await ended.opened, [LeaseLostError, LeaseLostError, true]);
});

test("a handler whose checkpoint has parked the package starts no further step", async (t) => {
  const [ended, refund] = [gate(), t.mock.fn()];
  await start(t, async (pkg) => {
    await node.client.submit(pkg.queue, Buffer.alloc(200_000), { delay: HOUR });
    await node.cluster.run("quota", "set", pkg.queue, "--bytes", "30KiB");
    const compensate = () => Promise.all([pkg.signal.aborted, pkg.step("refund", refund).catch((error) => error)]);
    ended.open(await pkg.saveCheckpoint(Buffer.alloc(20_000)).then(() => [], compensate));
  });
  const [aborted, error] = await ended.opened;
  assert.deepEqual([aborted, error?.constructor, refund.mock.callCount()], [true, LeaseLostError, 0]);
});

test("a suspension causes no unhandled rejection, but other errors still do", async (t) => {
  const queue = await node.queue();
  const script = `
    const { emit } = process;
    new (require("wharf").Worker)().handler("${queue}", async (pkg) => {
      await pkg.sleep("first", 1);
      process.emit = emit; // as signal-exit does when execa's subprocess ends
      const nap = async (name) => void (await pkg.sleep(name, 1));
      const [a, b, c] = [nap("a"), nap("b"), nap("c")];
      pkg.sleep("forgotten", 1);
      await a.finally(() => new Promise(setImmediate).then(() => c));
      await b;
    }).run().then(() => Promise.reject(new Error("unrelated")));`;
  const child = node.spawn(t, "-e", script);
  await Promise.race([node.client.call(queue), child.exited]);
  child.kill("SIGTERM");
  assert.equal(await child.exited, 1);
  assert.match(child.logs, /Error: unrelated/);
  assert.doesNotMatch(child.logs, /Suspended|Warning/);
});
