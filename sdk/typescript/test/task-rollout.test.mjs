// A worker that receives the arguments of a newer release.

import assert from "node:assert/strict";
import { test } from "node:test";
import { defineTask, Worker } from "wharf";
import { Rollout } from "../dist/task-rollout.js";
import { sharedNode, until } from "./support/fixtures.mjs";

const node = sharedNode();

/** Like a strict Zod schema whose keys are numbers. */
function strict(...known) {
  return (json) => {
    const keys = Object.keys(json).filter((key) => !known.includes(key));
    const issues = known.filter((key) => typeof json[key] !== "number").map(() => ({ code: "invalid_type" }));
    if (keys.length > 0) issues.push({ code: "unrecognized_keys", keys });
    if (issues.length > 0) throw Object.assign(new Error("invalid"), { issues });
    return json;
  };
}

test("an unknown key waits for a newer worker without spending an attempt, and a wrong type fails", async (t) => {
  const common = { name: "charge", queue: await node.queue(), maxAttempts: 1 };
  const oldParse = t.mock.fn(strict("cents"));
  const [old, next] = [oldParse, strict("cents", "tip")].map((parse) => defineTask({ ...common, parse }));
  const { logs } = node.worker(t, (worker) => worker.task(old, assert.fail));
  const wrong = await (await old.submit(node.client, { cents: "5" })).wait();
  assert.deepEqual([wrong.state, wrong.lastFailure.code], ["DEAD", "BadArguments"]);

  const job = await next.submit(node.client, { cents: 5, tip: 2 });
  await until(async () => (assert.notEqual((await job.get()).state, "DEAD"), oldParse.mock.callCount() > 3));
  assert.equal(logs.filter((line) => line.includes("task charge: unexpected argument 'tip'; snoozing")).length, 1);
  assert.equal(await until(async () => (await job.get()).unrunnable), "task charge: unexpected argument 'tip'");
  node.worker(t, (worker) => worker.task(next, ({ cents, tip }, pkg) => [cents + tip, pkg.attempt]));
  assert.deepEqual(await job.result(), [7, 1]);
});

test("a durable job keeps its steps while an old worker snoozes it", async (t) => {
  const common = { name: "order", queue: await node.queue(), maxAttempts: 1 };
  const [old, next] = [strict(), strict("tip")].map((parse) => defineTask({ ...common, parse }));
  const charge = t.mock.fn(() => "charged");
  const handler = async (_, pkg) => [await pkg.step("charge", charge), await pkg.waitSignal("go")];
  const first = node.worker(t, (worker) => worker.task(next, handler));
  const job = await next.submit(node.client, { tip: 2 });
  await until(() => charge.mock.callCount());
  await first.worker.stop();
  await node.client.signal(job.queue, job.id, "go", "gone");
  const { logs } = node.worker(t, (worker) => worker.task(old, assert.fail));
  await until(() => logs.some((line) => line.includes("snoozing") || line.includes("failed")));
  node.worker(t, (worker) => worker.task(next, handler));
  assert.deepEqual([await job.result(), charge.mock.callCount()], [["charged", "gone"], 1]);
});

test("the snoozes last for about an hour", () => {
  const error = new Error("", { cause: { issues: [{ code: "unrecognized_keys", keys: ["tip"] }] } });
  const deliver = (steps) => {
    const [delays, warnings] = [[], []];
    const rollout = new Rollout((line) => warnings.push(line));
    const pkg = { queue: "q", id: "a", kind: "t", message: { steps }, postpone: (delay) => delays.push(delay) };
    for (let n = 0; n < 200; n++) rollout.snoozeIfUnknownKey({ ...pkg, redeliveries: steps.length + n }, error);
    return { delays, warnings };
  };
  const { delays, warnings } = deliver([]);
  const minutes = delays.reduce((sum, delay) => sum + delay) / 60_000;
  assert.ok(delays[0] <= 50 && Math.max(...delays) <= 60_000 && minutes > 45 && minutes < 95);
  assert.deepEqual([delays.length, warnings.length], [120, 2]);
  assert.match(warnings[1], /wharf cancel q a/);
  assert.equal(deliver(Array(500)).delays.length, 120);
});

test("a union snoozes if one of its options lacks only keys", () => {
  const [unknown, wrong] = [{ code: "unrecognized_keys", keys: ["tip"] }, { code: "invalid_type" }];
  const zod4 = (...errors) => ({ code: "invalid_union", errors });
  const zod3 = (...options) => ({ code: "invalid_union", unionErrors: options.map((issues) => ({ issues })) });
  const snoozes = (issue) => {
    let count = 0;
    const pkg = { redeliveries: 0, message: { steps: [] }, postpone: () => count++ };
    new Rollout(() => {}).snoozeIfUnknownKey(pkg, new Error("", { cause: { issues: [issue] } }));
    return count;
  };
  for (const union of [zod4, zod3]) {
    const issues = [union([wrong], [unknown]), union([wrong], [union([unknown])]), union([wrong], [wrong, unknown])];
    assert.deepEqual(issues.map(snoozes), [1, 1, 0]);
  }
});

test("invoke reports an unknown key as an error", async () => {
  const task = defineTask({ name: "t", parse: strict() });
  await assert.rejects(new Worker().task(task, assert.fail).invoke(task.package({ typo: 1 })), { code: "BadArguments" });
});
