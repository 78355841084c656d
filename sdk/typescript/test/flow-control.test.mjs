import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { PauseGroupError, PermanentError, Worker } from "wharf";
import { Pauses } from "../dist/worker/pauses.js";
import { collect, gate, sharedNode, until } from "./support/fixtures.mjs";

const node = sharedNode();
const HOUR = 3_600_000;
const submit = (queue, ids, options) => node.client.submitMany([...ids].map((id) => ({ queue, id, ...options })));

function limited() {
  throw new PauseGroupError(HOUR);
}

test("a batch continues without its cancelled package, beside a plain handler", async (t) => {
  const [queue, started] = [await node.queue(), gate()];
  node.worker(t, (worker) => {
    worker.handler(queue, { kind: "one" }, () => "plain");
    worker.batchHandler(queue, { kind: "many", size: 3, wait: HOUR }, async (packages) => {
      started.open();
      await once(packages[0].signal, "abort");
      return packages.reverse().map(({ id }) => (id === "b" ? new PermanentError("no") : id));
    });
  });
  assert.equal(await node.client.call(queue, 1, { kind: "one" }), "plain");
  const [a, b, c] = await submit(queue, "abc", { kind: "many" });
  await started.opened;
  await a.cancel();
  assert.deepEqual([(await b.wait()).state, await c.result()], ["DEAD", "c"]);
  const sessions = await collect(node.client.listWorkers({ queue }));
  assert.deepEqual(sessions.map(({ concurrency }) => concurrency).sort(), [1, 3]);
});

test("a batch's timeout fails only the package that hangs", async (t) => {
  const queue = await node.queue({ maxAttempts: 1 });
  const [a, b] = await submit(queue, "ab");
  node.worker(t, (worker) =>
    worker.batchHandler(queue, { wait: 10, timeout: 20 }, async ([first]) => {
      if (first.id === "a") await once(first.signal, "abort");
    }),
  );
  assert.deepEqual([(await a.wait()).lastFailure.code, (await b.wait()).state], ["TIMEOUT", "COMPLETED"]);
});

test("batch handlers are checked, and run without a cluster", async () => {
  const worker = new Worker({ middleware: [(_, next) => next()] }).handler("plain", limited);
  assert.throws(() => worker.batchHandler("q", { size: 1001 }, limited), /from 1 to 1000/);
  assert.throws(() => worker.batchHandler("q", {}, limited), /its own middleware/);
  assert.throws(() => worker.batchHandler("plain", { kind: "a" }, limited), /give each a kind/);
  const middleware = [async (_, next) => (await next()).slice(0, 2)];
  worker.batchHandler("q", { middleware }, (all) => all.map(async (pkg) => pkg.json() || pkg.step("s", limited)));
  const invoke = (...payloads) => worker.invokeBatch(payloads.map((payload) => ({ queue: "q", payload })));
  const [first, second] = await invoke(7, 0);
  assert.deepEqual([first.result, second.code], [7, "STEP_INVALID"]);
  assert.equal((await invoke(1, 2, 3))[0].code, "BAD_BATCH_RESULT");
  assert.equal((await worker.invoke({ queue: "plain" })).paused, HOUR);
});

test("a pause in a step or a batch records nothing and spends no attempt", async (t) => {
  const [stepped, batched] = [await node.queue({ maxAttempts: 1 }), await node.queue({ maxAttempts: 1 })];
  for (const queue of [stepped, batched]) await submit(queue, "abc");
  node.worker(t, (worker) => {
    worker.handler(stepped, (pkg) => pkg.retrying({ maxAttempts: 1 }).step("call", limited));
    worker.batchHandler(batched, { size: 2 }, limited);
  });
  for (const queue of [stepped, batched]) {
    await until(() => node.client.getQueue(queue).then(({ stats }) => stats.resumeTime && stats.ready === 3));
  }
  assert.deepEqual(await node.client.steps(stepped, "a"), []);
});

test("limits and pauses of groups are managed", async () => {
  const { client } = node;
  const queue = await node.queue({ kindConcurrency: { export: 2 }, groups: { a: { rateLimit: "5/s" } } });
  assert.equal((await client.updateGroup(queue, "a", { concurrency: 0 })).limits.rateLimit.count, 5);
  const { settings } = await client.getQueue(queue);
  assert.deepEqual([settings.kindConcurrency, settings.groups.a.concurrency], [{ export: 2 }, 0]);
  assert.ok((await client.pauseGroup(queue, "b", { duration: HOUR })).resumeTime);
  const [paused, ...others] = await client.listGroups(queue, { paused: true });
  assert.deepEqual([paused.key, others], ["b", []]);
  assert.equal((await client.resumeGroup(queue, "b")).paused, false);
  await client.updateQueue(queue, { groups: null });
  assert.deepEqual(await client.listGroups(queue), []);
});

test("a batch that finds no free slot is given back, so that maxRun does not charge it", async (t) => {
  const [busy, other, started, finish] = [await node.queue(), await node.queue(), gate(), gate()];
  node.worker(t, (worker) => {
    worker.handler(busy, () => (started.open(), finish.opened));
    worker.batchHandler(other, { size: 2, wait: HOUR }, (packages) => packages.map(({ attempt }) => attempt));
  });
  const [a] = await submit(other, "a");
  await until(async () => (await a.get()).state === "LEASED");
  await submit(busy, "x");
  await started.opened;
  await until(async () => (await a.get()).state === "READY").finally(() => finish.open());
  assert.equal(await a.result(), 1);
});

test("a batch pauses each group once, unless that is refused", () => {
  const pauses = new Pauses();
  const pause = (group) => ({ kind: "suspend", waits: [], snooze: 1, pauses: { queue: "q", group }, sharesPause: true });
  const sent = [..."abab"].map((group, index) => pauses.request(index + 1, pause(group)));
  assert.deepEqual(sent, [true, true, false, false]);
  assert.deepEqual(pauses.answered(1, 9), [[3, { kind: "release" }]]);
  assert.deepEqual(pauses.answered(2, 0), [[4, { ...pause("b"), sharesPause: false }]]);
});
