// Bulk submits under a quota's submit rate.

import assert from "node:assert/strict";
import { test } from "node:test";
import { QuotaExceededError } from "wharf";
import { collect, sharedNode } from "./support/fixtures.mjs";

const node = sharedNode();
const ids = (packages) => packages.map(({ id }) => id);
const stored = async (queue) => ids(await collect(node.client.list(queue)));

async function limited(rate, length, options) {
  const queue = await node.queue();
  await node.cluster.run("quota", "set", queue, "--submit-rate", rate);
  return { queue, rows: Array.from({ length }, (_, id) => ({ queue, id: `${id}`, ...options })) };
}

for (const [rate, count, options] of [
  ["50/s", 200, {}],
  ["800/s", 3200, { group: "g" }],
]) {
  test(`a bulk submit slows down to ${rate} for longer than its timeout`, async () => {
    const { queue, rows } = await limited(rate, count, options);
    assert.deepEqual(ids(await node.client.submitMany(rows, { timeout: 2000 })), ids(rows));
    assert.deepEqual(await stored(queue), ids(rows));
  });
}

test("pipelined batches lose nothing", async () => {
  const { queue, rows } = await limited("1500/s", 4000);
  await node.client.submitMany(rows);
  assert.deepEqual((await stored(queue)).sort(), ids(rows).sort());
});

test("an atomic submit waits", async () => {
  const { queue, rows } = await limited("50/s", 110);
  await node.client.submitMany(rows.slice(0, 100), { atomic: true });
  await node.client.submitMany(rows.slice(100), { atomic: true });
  assert.deepEqual(await stored(queue), ids(rows));
});

test("a delay beyond the timeout is a rejection", async () => {
  const { rows } = await limited("2/h", 3);
  const { results } = await node.client.submitMany(rows).catch((error) => error);
  assert.ok(results[2] instanceof QuotaExceededError && !results[2].outcomeUnknown);
  await assert.rejects(node.client.submitMany(rows, { atomic: true }), QuotaExceededError);
});

test("a waiting bulk submit lets other submits pass, and can be aborted", async () => {
  const { rows } = await limited("1/h", 2);
  const controller = new AbortController();
  const outcomes = [];
  let bulk;
  await new Promise((answered) => {
    const onResult = (outcome) => answered(outcomes.push(outcome));
    bulk = node.client.submitMany(rows, { timeout: 36_000_000, signal: controller.signal, onResult });
  });
  await node.client.submit(await node.queue());
  controller.abort();
  await assert.rejects(bulk, { name: "AbortError" });
  assert.deepEqual([outcomes[1].code, outcomes[1].outcomeUnknown], ["CANCELLED", false]);
});
