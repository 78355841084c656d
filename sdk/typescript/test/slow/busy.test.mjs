import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { describe, test } from "node:test";
import { Client } from "wharf";
import { ownCluster, until } from "../support/fixtures.mjs";
import { slowLink } from "../support/proxy.mjs";

describe("long operations", { concurrency: true }, () => {
  test("a handler that blocks the event loop for over a minute runs once, even across a failover", async (t) => {
    const three = await ownCluster(t, 3);
    const queue = await three.queue();
    const submitted = await three.client.submit(queue, { blockMs: 70_000 }, { id: "a" });
    const workers = [three.process(t, queue), three.process(t, queue)];
    const events = () => workers.flatMap((worker) => worker.events);
    await until(() => events().length > 0);
    await three.cluster.kill(await three.leader());
    const { state, attempts, lastFailure } = await submitted.wait();
    assert.deepEqual([state, attempts, lastFailure], ["COMPLETED", 1, undefined]);
    await until(() => events().length > 1);
    assert.deepEqual(events(), ["start a", "end a"]);
  });

  test("4 MB travel in each direction at 1 Mbit/s", async (t) => {
    const node = await ownCluster(t, 1);
    const queue = await node.queue({ maxPayload: 8 << 20, maxResult: 8 << 20 });
    const options = { addr: await slowLink(t, node.addr, 125_000), followLeader: false };
    const payload = randomBytes(4_000_000);
    let runs = 0;
    node.worker(t, (worker) => worker.handler(queue, (pkg) => (runs++, pkg.payload)), options);
    const submitted = await new Client({ ...options, timeout: 300_000 }).submit(queue, payload);
    const finished = await submitted.wait();
    assert.ok(finished.result.equals(payload));
    assert.deepEqual([runs, finished.attempts], [1, 1]);
  });
});
