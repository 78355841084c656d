// A worker with several queues: one concurrency limit, and queues that come and go.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { promisify } from "node:util";
import grpc from "@grpc/grpc-js";
import * as proto from "../dist/generated/proto.js";
import { decode, encode } from "../dist/wire/fields.js";
import { collect, gate, sharedNode, until } from "./support/fixtures.mjs";

const node = sharedNode({ secure: true });
const start = async (t, register, options) =>
  node.worker(t, register, { ...(await node.principal("work:*")).options, ...options });
const sessions = async (queue) => (await collect(node.client.listWorkers({ queue }))).map(({ session }) => session);

/** A node that records each accepted `Hello`, and answers one that has `subscriptions` with the refusal, if any. */
async function recordHellos(t, code, reason, refusals = reason ? Infinity : 0) {
  const hellos = [];
  const handle = (call) =>
    call.on("data", ({ hello, drain }) => {
      if (drain) return call.end();
      if (!hello) return call.write({ pong: {} });
      if (hello.subscriptions.length === 0 || refusals-- <= 0)
        return call.write({ welcome: { epoch: hellos.push(hello) } });
      const details = [{ type_url: "/google.rpc.ErrorInfo", value: encode(proto.writeRpcErrorInfo, { reason }) }];
      const metadata = new grpc.Metadata();
      metadata.set("grpc-status-details-bin", encode(proto.writeRpcStatus, { code, details }));
      call.emit("error", { code, metadata });
    });
  const server = new grpc.Server();
  const write = (response) => encode(proto.writeWorkResponse, response);
  server.register(
    "/wharf.v1.WorkerService/Work",
    handle,
    write,
    (bytes) => decode(proto.readWorkRequest, bytes),
    "bidi",
  );
  const port = await promisify(server.bindAsync).call(server, "127.0.0.1:0", grpc.ServerCredentials.createInsecure());
  const register = (worker) => worker.handler("a", { kind: "k" }, () => {}).handler("b", () => {});
  node.worker(t, register, { addr: `127.0.0.1:${port}`, ca: undefined });
  t.after(() => server.forceShutdown());
  await until(() => hellos.length >= (refusals === Infinity ? 2 : 1));
  return hellos.map(({ queues, kinds, subscriptions }) => [queues, kinds, subscriptions]).sort();
}

describe("sessions", { concurrency: 4 }, () => {
  test("queues with different kinds share one session", async (t) => {
    const [a, b] = [await node.queue(), await node.queue()];
    const foreign = await node.client.submit(a, 0, { kind: "b" });
    await start(t, (worker) => worker.handler(a, { kind: "a" }, () => "a").handler(b, { kind: "b" }, () => "b"));
    assert.equal(await node.client.call(a, 0, { kind: "a" }), "a");
    assert.equal(await node.client.call(b, 0, { kind: "b" }), "b");
    assert.equal((await foreign.get()).fence, 0);
    assert.deepEqual(await sessions(a), await sessions(b));
  });

  test("a cluster that refuses subscriptions gets a session for each list of kinds", async (t) => {
    assert.deepEqual(await recordHellos(t), [
      [
        [],
        [],
        [
          { queue: "a", kinds: ["k"] },
          { queue: "b", kinds: [] },
        ],
      ],
    ]);
    const separate = [
      [["a"], ["k"], []],
      [["b"], [], []],
    ];
    assert.deepEqual(await recordHellos(t, grpc.status.INVALID_ARGUMENT, "BAD_FIELD"), separate);
    assert.deepEqual(await recordHellos(t, grpc.status.UNAVAILABLE, "VERSION_TOO_LOW"), separate);
  });

  test("a new cluster's brief refusal does not split the session", async (t) => {
    assert.deepEqual(await recordHellos(t, grpc.status.UNAVAILABLE, "VERSION_TOO_LOW", 2), await recordHellos(t));
  });

  // 70 kinds need several sessions on any cluster.
  for (const kinds of [1, 70]) {
    const register = (reports, report, mail) => (worker) => {
      worker.handler(mail, { kind: "mail" }, () => "sent");
      for (let kind = 0; kind < kinds; kind++) worker.handler(reports, { kind: `${kind}` }, report);
    };

    test(`a package that waits for the only slot is not charged (${kinds} kinds)`, async (t) => {
      const [reports, mail] = [await node.queue(), await node.queue({ lease: 2_000, maxRun: 2_000, maxAttempts: 1 })];
      const [started, finish] = [gate(), gate()];
      await start(
        t,
        register(reports, () => (started.open(), finish.opened), mail),
      );
      await node.client.submit(reports, 0, { kind: "0" });
      await started.opened;
      const waiting = await node.client.submit(mail, 0, { kind: "mail" });
      // The cluster's own clock shows that `maxRun` has passed.
      await (await node.client.submit(mail, 0, { kind: "unhandled", ttl: 3_000 })).wait();
      finish.open();
      assert.equal(await waiting.result(), "sent");
    });
  }

  test("a session with a backlog does not starve another", async (t) => {
    const [reports, mail] = [await node.queue(), await node.queue()];
    const finishers = [];
    await node.client.submitMany(Array.from({ length: 20 }, () => ({ queue: reports, kind: "0" })));
    await start(t, (worker) => {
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

  for (const sealed of [false, true]) {
    test(`a${sealed ? " sealed and" : ""} deleted queue is consumed again once it is recreated`, async (t) => {
      const [stable, queue, finish] = [await node.queue(), await node.queue(), gate()];
      let runs = 0;
      const register = (worker) => worker.handler(stable, () => (runs++, finish.opened)).handler(queue, () => "ok");
      const { logs } = await start(t, register, { concurrency: 2 });
      const running = await node.client.submit(stable);
      await until(() => runs);
      if (sealed) {
        await node.client.sealQueue(queue);
        await until(() => logs.some((line) => line.includes("epoch 2")));
      }
      await node.client.deleteQueue(queue);
      await until(() => logs.some((line) => line.includes(`${queue} was deleted`)));
      await node.client.createQueue(queue);
      assert.equal(await node.client.call(queue), "ok");
      finish.open();
      assert.deepEqual([(await running.wait()).attempts, runs], [1, 1]);
    });
  }

  test("without exitWhenEnded, the worker outlives its only queue", async (t) => {
    const queue = await node.queue();
    await start(t, (worker) => worker.handler(queue, () => "ok"), { exitWhenEnded: false });
    await node.client.call(queue);
    await node.client.deleteQueue(queue);
    await node.client.createQueue(queue);
    assert.equal(await node.client.call(queue), "ok");
  });

  test("a queue that does not exist yet does not hold up the others", async (t) => {
    const queue = await node.queue();
    await start(t, (worker) => worker.handler(queue, () => "now").handler("later", () => "later"));
    assert.equal(await node.client.call(queue), "now");
    await node.client.createQueue("later");
    assert.equal(await node.client.call("later"), "later");
  });
});
