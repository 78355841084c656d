// Quotas and references.

import assert from "node:assert/strict";
import { test } from "node:test";
import { QuotaExceededError } from "wharf";
import { collect, sharedNode, until } from "./support/fixtures.mjs";

const node = sharedNode();

test("a quota refuses submits", async () => {
  const queue = await node.queue();
  await node.cluster.run("quota", "set", queue, "--packages", "1");
  const first = await node.client.submit(queue, 1);
  const error = await node.client.submit(queue, 2).catch((error) => error);
  assert.ok(error instanceof QuotaExceededError && error.retryAfter > 0);
  assert.deepEqual([error.metadata.quota, error.metadata.unit], [queue, "packages"]);

  const { maxPackages, maxBytes, usage } = (await node.client.listQuotas()).find(({ pattern }) => pattern === queue);
  assert.deepEqual([maxPackages, maxBytes, usage.packages, usage.exhausted], [1, undefined, 1, "packages"]);
  await first.cancel();
  await node.client.submit(queue, 2);
});

test("a completion waits for its children's quota", async (t) => {
  const [queue, children] = [await node.queue(), await node.queue()];
  await node.cluster.run("quota", "set", children, "--packages", "1");
  // The first ten children are accepted together, because the quota is below its limit.
  const first = await node.client.submit(queue);
  const parent = await node.client.submit(queue);
  const fanOut = (pkg) => {
    for (let n = 0; n < 10; n++) pkg.addChild(children, n);
  };
  node.worker(t, (worker) => worker.handler(queue, fanOut));
  await until(async () => (await node.client.listQuotaPolicies()).find(({ pattern }) => pattern === children).parked);
  await node.cluster.run("quota", "delete", children);
  await first.wait();
  const { state, attempts } = await parent.wait();
  assert.deepEqual([state, attempts], ["COMPLETED", 1]);
  assert.equal((await node.client.getQueue(children)).stats.ready, 20);
});

test("a ceiling is set and reset", async () => {
  const queue = await node.queue();
  await node.cluster.run("quota", "set", queue, "--bytes", "1000");
  const set = await node.client.setCeiling(queue, 9000);
  assert.deepEqual([set.ceilingBytes, set.isDefaultCeiling], [9000, false]);
  const reset = await node.client.setCeiling(queue, null);
  assert.deepEqual([reset.ceilingBytes, reset.isDefaultCeiling], [4000, true]);
});

test("a submit rate refuses with a delay", async () => {
  const queue = await node.queue();
  await node.cluster.run("quota", "set", queue, "--packages", "10");
  const { submitRate } = await node.client.setSubmitRate(queue, "1/h");
  assert.deepEqual(submitRate, { count: 1, period: 3_600_000, burst: 0 });
  await node.client.submit(queue, 1);
  const error = await node.client.submit(queue, 2).catch((error) => error);
  assert.ok(error instanceof QuotaExceededError && error.retryAfter > 0);
  assert.equal(error.metadata.unit, "rate");
  assert.equal((await node.client.setSubmitRate(queue, null)).submitRate, undefined);
  await node.client.submit(queue, 2);
});

test("a route is listed while it is required", async () => {
  const name = await node.queue();
  await node.cluster.run("route", "create", name, "--exact", "news", "--queue", name);
  const policy = await node.client.setRouteRequired(name, true);
  assert.deepEqual(policy, { name, required: true, missed: 0 });
  assert.deepEqual(await node.client.listRoutePolicies({ prefix: name }), [policy]);
  await node.client.setRouteRequired(name, false);
  assert.deepEqual(await node.client.listRoutePolicies({ prefix: name }), []);
});

test("references are listed and removed", async () => {
  const queue = await node.queue();
  const source = await node.queue({ deadLetterQueue: queue });
  const [reference, ...others] = await collect(node.client.listReferences({ queue }));
  assert.deepEqual([reference.type, reference.name, reference.suspended, others], ["QUEUE", source, false, []]);
  await node.client.removeReference(reference);
  await node.client.removeReference(reference);
  assert.deepEqual(await collect(node.client.listReferences({ queue })), []);
});
