// How the sessions of one worker share its slots. tests/conformance/test_subscriptions.py has the rest.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Turns } from "../dist/session/turns.js";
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
  // The session's head start is short, so a stall can cost it a turn. The next test has a clock of its own.
  let finished = 0;
  await until(async () => {
    const [{ maxInFlight }] = await collect(node.client.listWorkers({ queue: mail }));
    if (maxInFlight === 0 && finished < finishers.length) finishers[finished++]();
    return (await waiting.get()).state === "COMPLETED";
  });
  assert.ok((await waiting.result()) < 10);
  await until(() => finishers.length > finished);
});

test("a free slot goes to the session that has waited, until it has received a package", () => {
  const session = (held, wait) => ({ receivedFence: 0, leases: { running: () => held, longestWait: () => wait } });
  const running = ["report"];
  const sessions = [session(running, 0), session([], 1_000)];
  const turns = new Turns(sessions, 1, new Int32Array(2));
  const allowed = (now) => (turns.advance(now), sessions.map((each) => turns.allows(each)));
  turns.tick(1_000);
  assert.deepEqual(allowed(1_000), [false, false]);
  running.pop();
  assert.deepEqual(allowed(2_000), [false, true]);
  assert.deepEqual(allowed(2_100), [false, true]);
  sessions[1].receivedFence++;
  assert.deepEqual(allowed(2_100), [true, true]);
});
