// Failures that concern the event loop, signals and encoding. tests/conformance has those of every client.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { gate, sharedNode, until } from "./support/fixtures.mjs";

const node = sharedNode();

// The scenarios mostly wait, so they overlap.
describe("scenarios", { concurrency: 5 }, () => {
  test("stale fence: the result of a frozen worker is discarded", async (t) => {
    const queue = await node.queue({ lease: 8_000, backoff: { initial: 1 } });
    const submitted = await node.client.submit(queue, { untilSignal: "SIGUSR2" }, { id: "a" });
    const frozen = node.process(t, queue);
    await frozen.printed("start a");
    const { fence: stale } = await submitted.get();
    frozen.kill("SIGSTOP");
    const [started, finish] = [gate(), gate()];
    node.worker(t, (worker) => worker.handler(queue, (pkg) => (started.open(pkg.fence), finish.opened)));
    assert.ok((await started.opened) > stale);
    frozen.kill("SIGUSR2");
    frozen.kill("SIGCONT");
    await until(() => frozen.logs.includes("is discarded"));
    assert.equal((await submitted.get()).state, "LEASED");
    finish.open("fresh");
    assert.equal(await submitted.result(), "fresh");
  });

  test("busy handler: it runs once, and its prefetched packages move to another worker", async (t) => {
    const queue = await node.queue({ lease: 8_000 });
    const packages = [
      { queue, id: "busy", payload: { untilInput: true } },
      { queue, id: "next", payload: {} },
    ];
    const [busy, next] = await node.client.submitMany(packages);
    const blocked = node.process(t, queue);
    await blocked.printed("start busy");
    const { leaseExpireTime: firstExpiry } = await busy.get();
    node.worker(t, (worker) => worker.handler(queue, () => "moved"));
    assert.equal(await next.result(), "moved");
    // The handler blocks the event loop until its lease has been extended several times.
    await until(async () => (await busy.get()).leaseExpireTime - firstExpiry > 12_000);
    blocked.stdin.write("\n");
    const finished = await busy.wait();
    assert.deepEqual(
      [finished.decodeResult().pid, finished.attempts, finished.lastFailure],
      [blocked.pid, 1, undefined],
    );
    blocked.kill("SIGTERM");
    assert.equal(await blocked.exited, 0);
    assert.deepEqual(blocked.events, ["start busy", "end busy"]);
  });

  test("oversized or unserialisable result: the package fails with the reason, and the worker continues", async (t) => {
    const queue = await node.queue({ maxAttempts: 1, maxResult: 1_000 });
    const circular = {};
    circular.self = circular;
    const cases = [
      ["x".repeat(2_000), "RESULT_TOO_LARGE", /max_result/],
      [Buffer.alloc(2 << 20), "RESULT_TOO_LARGE", /max_result/],
      [Buffer.alloc(20 << 20), "RESULT_TOO_LARGE", /20971520 bytes/],
      [circular, "RESULT_NOT_SERIALIZABLE", /circular/],
      [1n, "RESULT_NOT_SERIALIZABLE", /BigInt/],
      [() => {}, "RESULT_NOT_SERIALIZABLE", /function/],
    ];
    node.worker(t, (worker) => worker.handler(queue, (pkg) => cases[pkg.json()]?.[0] ?? "fine"));
    for (const [index, [, code, message]] of cases.entries()) {
      const { state, lastFailure } = await (await node.client.submit(queue, index)).wait();
      assert.deepEqual([state, lastFailure.code], ["DEAD", code]);
      assert.match(lastFailure.message, message);
    }
    assert.equal(await node.client.call(queue, -1), "fine");
  });

  test("a second signal stops the worker at once and releases the running package", async (t) => {
    const queue = await node.queue();
    const submitted = await node.client.submit(queue, { untilSignal: "SIGUSR2" }, { id: "a" });
    const child = node.process(t, queue);
    await child.printed("start a");
    await until(async () => (child.kill("SIGINT"), (await submitted.get()).state === "READY"));
    const { attempts, lastFailure } = await submitted.get();
    assert.deepEqual([attempts, lastFailure, child.events], [0, undefined, ["start a"]]);
  });

  test("a handler that blocks the event loop can notice its cancellation", async (t) => {
    const queue = await node.queue();
    const submitted = await node.client.submit(queue, { untilCancelled: true }, { id: "a" });
    const child = node.process(t, queue);
    await child.printed("start a");
    await submitted.cancel();
    await child.printed("end a");
    assert.equal((await submitted.get()).state, "CANCELLED");
  });

  test("a worker that is blocked for longer than maxSilence loses its package", async (t) => {
    const queue = await node.queue();
    const submitted = await node.client.submit(queue, { untilInput: true }, { id: "a" });
    await node.process(t, queue, { maxSilence: 1_000 }).printed("start a");
    node.worker(t, (worker) => worker.handler(queue, () => "rescued"));
    assert.equal(await submitted.result(), "rescued");
  });
});
