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
  await node.cluster.run("quota", "set", children, "--packages", "0");
  // The first completion is accepted, because the children's queue is idle.
  const first = await node.client.submit(queue);
  const parent = await node.client.submit(queue);
  const fanOut = (pkg) => {
    for (let n = 0; n < 10; n++) pkg.addChild(children, n);
  };
  const { logs } = node.worker(t, (worker) => worker.handler(queue, fanOut));
  await until(() => logs.some((line) => line.includes("QUOTA_EXCEEDED")));
  await node.cluster.run("quota", "delete", children);
  await first.wait();
  const { state, attempts } = await parent.wait();
  assert.deepEqual([state, attempts], ["COMPLETED", 1]);
  assert.equal((await node.client.getQueue(children)).stats.ready, 20);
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
