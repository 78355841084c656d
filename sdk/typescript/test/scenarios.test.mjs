// The failure scenarios that every SDK must pass. slow/install.test.mjs also runs them against the npm tarball.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { rmSync } from "node:fs";
import { join } from "node:path";
import { describe, test } from "node:test";
import { Client } from "wharf";
import { collect, gate, ownCluster, sharedNode, until } from "./support/fixtures.mjs";
import { slowLink } from "./support/proxy.mjs";

const node = sharedNode();

// The scenarios mostly wait, so they overlap.
describe("scenarios", { concurrency: 5 }, () => {
  test("worker killed: another worker continues from the checkpoint", async (t) => {
    const queue = await node.queue();
    const submitted = await node.client.submit(queue, { checkpoint: "row 7", untilSignal: "SIGUSR2" }, { id: "a" });
    const victim = node.process(t, queue);
    await victim.printed("start a");
    victim.kill("SIGKILL");
    node.worker(t, (worker) => worker.handler(queue, (pkg) => [String(pkg.checkpoint), pkg.attempt]));
    assert.deepEqual(await submitted.result(), ["row 7", 1]);
  });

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

  test("slow link: large messages take longer than the silence timeout, and nothing is repeated", async (t) => {
    const queue = await node.queue();
    const options = { addr: await slowLink(t, node.addr, 200_000), followLeader: false };
    const payload = randomBytes(1_000_000);
    let runs = 0;
    node.worker(t, (worker) => worker.handler(queue, (pkg) => (runs++, pkg.payload)), options);
    const submitted = await new Client({ ...options, timeout: 120_000 }).submit(queue, payload);
    const finished = await node.client.wait(queue, submitted.id);
    assert.ok(finished.result.equals(payload));
    assert.deepEqual([runs, finished.attempts], [1, 1]);
  });

  for (const [failure, strike, secure] of [
    ["killed", "kill"],
    ["killed, with TLS and tokens", "kill", true],
    ["frozen", "freeze"],
  ]) {
    test(`leader ${failure}: nothing is lost or run twice, and a watch continues`, async (t) => {
      const three = await ownCluster(t, 3, { secure });
      const queue = await three.queue();
      const feed = await three.client.watch({ queue, states: ["COMPLETED"] });
      const [runs, failover] = [[], gate()];
      const handler = (pkg) => (runs.push(pkg.json()), failover.opened);
      const credentials = secure && (await three.principal(`work:${queue}`)).options;
      const { done } = three.worker(t, (worker) => worker.handler(queue, handler), { ...credentials, concurrency: 4 });
      async function* packages() {
        for (let payload = 0; payload < 400; payload++) {
          if (payload === 100) await until(() => runs.length === 4);
          if (payload === 200) failover.open(await three.cluster[strike](leader));
          yield { queue, payload };
        }
      }
      const leader = await three.leader();
      const ids = (await three.client.submitMany(packages())).map(({ id }) => id);
      const events = await collect(feed, 400);
      await three.client.sealQueue(queue);
      await done;
      assert.deepEqual(
        runs.sort((a, b) => a - b),
        [...ids.keys()],
      );
      assert.deepEqual(events.map((event) => event.package.id).sort(), ids.sort());
      assert.ok(events.every((event) => event.package.attempts === 1));
    });
  }

  test("oversized or unserialisable result: the package fails with the reason, and the worker continues", async (t) => {
    const queue = await node.queue({ maxAttempts: 1, maxResult: 1_000 });
    const circular = {};
    circular.self = circular;
    const cases = [
      ["x".repeat(2_000), "BAD_FIELD", /result/],
      [Buffer.alloc(2 << 20), "BAD_FIELD", /result/],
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

  test("revoked token: the worker and a watch end with the reason, and the package runs elsewhere", async (t) => {
    const secure = await ownCluster(t, 1, { secure: true });
    const queue = await secure.queue();
    const { name, options } = await secure.principal(`work,read:${queue}`);
    const feed = await new Client(options).watch({ queue });
    const [submitted, started] = [await secure.client.submit(queue), gate()];
    const handler = (pkg) => (started.open(), once(pkg.signal, "abort"));
    const { done } = secure.worker(t, (worker) => worker.handler(queue, handler), options);
    await started.opened;
    const revoked = { name: "UnauthenticatedError", message: /revoked/ };
    await Promise.all([
      assert.rejects(done, revoked),
      assert.rejects(collect(feed), revoked),
      secure.cluster.run("token", "revoke", name),
    ]);
    secure.worker(t, (worker) => worker.handler(queue, () => "rescued"), secure.cluster.admin);
    assert.equal(await submitted.result(), "rescued");
  });

  test("restored cluster: a running client and worker reconnect to the new cluster id", async (t) => {
    const one = await ownCluster(t, 1);
    const [queue, finish, fences] = [await one.queue(), gate(), []];
    const handler = (pkg) => (fences.push(pkg.fence), finish.opened.then(() => pkg.fence));
    one.worker(t, (worker) => worker.handler(queue, handler));
    const feed = await one.client.watch({ queue });
    const running = await one.client.submit(queue);
    await until(() => fences.length);
    const { clusterId } = await one.client.status();
    await one.cluster.run("backup", "create", "backup");
    await one.cluster.kill(1);
    rmSync(join(one.cluster.directory, "1"), { recursive: true });
    await one.cluster.run("backup", "restore", "backup", "--data-dir", "1");
    one.cluster.start(1);
    assert.notEqual((await one.client.status()).clusterId, clusterId);
    finish.open();
    assert.ok((await running.result()) > fences[0]);
    assert.equal(await (await one.client.submit(queue)).result(), fences[2]);
    await assert.rejects(collect(feed), { name: "RevisionCompactedError" });
  });

  test("drain: SIGTERM finishes the running package and releases the rest", async (t) => {
    const queue = await node.queue();
    const packages = ["a", "b", "c"].map((id) => ({ queue, id, payload: { untilSignal: "SIGUSR2" } }));
    await node.client.submitMany(packages);
    const child = node.process(t, queue);
    await child.printed("start a");
    child.kill("SIGTERM");
    await until(async () => (await node.client.getQueue(queue)).stats.ready === 2);
    child.kill("SIGUSR2");
    assert.equal(await child.exited, 0);
    const states = (await collect(node.client.list(queue))).map(({ state, attempts }) => [state, attempts]);
    assert.deepEqual(states, [
      ["COMPLETED", 1],
      ["READY", 0],
      ["READY", 0],
    ]);
    assert.deepEqual(await collect(node.client.listWorkers({ queue })), []);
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
