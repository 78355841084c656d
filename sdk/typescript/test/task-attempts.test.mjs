// A package that gets `maxAttempts` from its task ends like one that was submitted with it.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Cancelled, defineTask, RetryAfterError } from "wharf";
import { sharedNode } from "./support/fixtures.mjs";

const node = sharedNode();
const HOUR = 3_600_000;

function fail(pkg) {
  throw new RangeError(`${pkg.attempt} of ${pkg.maxAttempts}`);
}

async function steps(pkg) {
  for (let step = 0; step < Math.min(pkg.attempt, 3); step++) await pkg.step(`step-${step}`, () => {});
  fail(pkg);
}

async function cancel(pkg) {
  await pkg.step("book", () => {});
  if (pkg.attempt === 2) await node.client.cancel(pkg.queue, pkg.id, { graceful: true, deadline: HOUR });
  if (pkg.attempt <= 2) fail(pkg);
  try {
    await pkg.sleep("wait", HOUR);
  } catch (error) {
    if (error instanceof Cancelled) await pkg.step("undo", () => fail(pkg));
    throw error;
  }
}

async function ending(job) {
  const { state, attempts, maxAttempts, lastFailure } = await job.wait();
  return [state, attempts, maxAttempts, lastFailure.code, lastFailure.message.split("\n")[0]];
}

const CASES = {
  "an exception": { handler: fail },
  "more attempts than the queue allows": { handler: fail, ofQueue: 1 },
  "failing middleware": { handler: () => {}, middleware: [fail] },
  "a retry delay": { handler: (pkg) => Promise.reject(new RetryAfterError(pkg.attempt === 1 ? 0 : HOUR)) },
  "a timeout": { handler: (pkg) => once(pkg.signal, "abort"), timeout: 1 },
  "a rejected completion": { handler: (pkg) => pkg.addChild("missing") },
  "a rejected suspension": { handler: (pkg) => pkg.call("child", "missing") },
  snoozes: { handler: (pkg) => (pkg.redeliveries % 2 === 0 ? pkg.snooze(0) : fail(pkg)) },
  "completed steps": { handler: steps, attempts: 4 },
  "a step's own attempts": { handler: (pkg) => pkg.retrying({ backoff: 1 }).step("own", () => fail(pkg)), attempts: 1 },
  "a graceful cancellation": { handler: cancel, attempts: 3, state: "CANCELLED" },
};

for (const [name, { handler, timeout, middleware, ofQueue = 9, attempts = 2, state = "DEAD" }] of Object.entries(CASES)) {
  test(`the last attempt ends the package after ${name}`, async (t) => {
    const queue = await node.queue({ maxAttempts: ofQueue, backoff: { initial: 1 } });
    const task = defineTask({ name: "t", queue, maxAttempts: 2 });
    node.worker(t, (worker) => worker.task(task, (_, pkg) => handler(pkg), { timeout }), { middleware });
    const [own, plain] = await node.client.submitMany([task.package({}), { queue, kind: "t", payload: {} }]);
    assert.deepEqual((await ending(own)).slice(0, 2), [state, attempts]);
    assert.deepEqual(await ending(plain), await ending(own));
    if (state !== "DEAD") return;
    for (const { id } of [own, plain]) await node.client.retry(queue, id);
    assert.deepEqual(await ending(plain), await ending(own));
  });
}

test("a limit that cannot be sent is refused", () => {
  for (const maxAttempts of [-1, 1.5, Infinity]) assert.throws(() => defineTask({ name: "t", maxAttempts }), RangeError);
});
