// How the sessions of one worker share its slots. tests/conformance/test_subscriptions.py has the rest.

import assert from "node:assert/strict";
import { test } from "node:test";
import { collect, sharedNode, until } from "./support/fixtures.mjs";

const node = sharedNode();

test("a session with a backlog does not starve another", async (t) => {
  const [reports, mail] = [await node.queue(), await node.queue()];
  const finishers = [];
  await node.client.submitMany(Array.from({ length: 20 }, () => ({ queue: reports, kind: "0" })));
  node.worker(t, (worker) => {
    for (let kind = 0; kind < 64; kind++)
      worker.handler(reports, { kind: `${kind}` }, () => new Promise((end) => finishers.push(end)));
    worker.handler(mail, () => finishers.length);
  });
  await until(() => finishers.length);
  const waiting = await node.client.submit(mail);
  await until(async () => (await collect(node.client.listWorkers({ queue: mail })))[0]?.maxInFlight === 0);
  finishers[0]();
  assert.equal(await waiting.result({ timeout: 30_000 }), 1);
  await until(() => finishers.length === 2);
});
