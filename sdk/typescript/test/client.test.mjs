import assert from "node:assert/strict";
import { test } from "node:test";
import * as wharf from "wharf";
import { freePort, launch } from "./support/cluster.mjs";
import { collect, sharedNode, until } from "./support/fixtures.mjs";
import { STALL_MS } from "./support/stall.mjs";

const node = sharedNode();

test("payloads keep their type", async () => {
  const queue = await node.queue();
  const cases = [
    [{ n: [1, "é"] }, "application/json"],
    [null, "application/json"],
    ["héllo", "text/plain; charset=utf-8"],
    [Buffer.from([0, 255]), ""],
    [undefined, ""],
  ];
  for (const [payload, contentType] of cases) {
    const stored = await (await node.client.submit(queue, payload)).get();
    assert.deepEqual([stored.decode(), stored.contentType], [payload, contentType]);
  }
});

test("options reach the package", async () => {
  const queue = await node.queue();
  const notBefore = new Date(Date.now() + 3_600_000);
  await node.client.submit(queue, 1, {
    id: "a",
    kind: "k",
    priority: 0,
    maxAttempts: 2,
    labels: { x: "y" },
    notBefore,
  });
  const { kind, priority, maxAttempts, labels, state, notBefore: stored } = await node.client.get(queue, "a");
  assert.deepEqual(
    [kind, priority, maxAttempts, labels, state, stored],
    ["k", 0, 2, { x: "y" }, "SCHEDULED", notBefore],
  );
});

test("an id deduplicates, and errors are typed by reason", async () => {
  const { client } = node;
  const queue = await node.queue({ maxPackages: 1 });
  assert.equal((await client.submit(queue, 1, { id: "a" })).duplicate, false);
  assert.equal((await client.submit(queue, 1, { id: "a" })).duplicate, true);
  await assert.rejects(client.submit(queue, 2, { id: "a" }), wharf.IdConflictError);
  await assert.rejects(client.submit(queue, 2), wharf.QueueFullError);
  await assert.rejects(client.get(queue, "b"), wharf.PackageNotFoundError);
  await assert.rejects(client.submit("missing", 1), {
    name: "QueueNotFoundError",
    reason: "QUEUE_NOT_FOUND",
    outcomeUnknown: false,
  });
  await assert.rejects(client.submit(queue, 1, { priority: 10 }), {
    name: "InvalidArgumentError",
    message: /priority/,
  });
});

test("wrong arguments are rejected without affecting concurrent submits", async () => {
  const queue = await node.queue();
  const good = node.client.submit(queue, 1);
  await assert.rejects(node.client.submit(queue, 1, { attempts: 3 }), /unknown option `attempts`/);
  await assert.rejects(node.client.submit(queue, 1, { delay: "5s" }), /delay must be/);
  await assert.rejects(node.client.submit(queue, 1n), TypeError);
  await assert.rejects(node.client.submit(queue, Buffer.alloc(9 << 20)), /no queue accepts/);
  assert.equal((await (await good).get()).state, "READY");
});

test("submitMany keeps the input order across batches, and list reads every page", async () => {
  const queue = await node.queue();
  async function* packages() {
    for (let n = 0; n < 8_500; n++) yield { queue, payload: n };
  }
  const submitted = await node.client.submitMany(packages());
  const listed = await collect(node.client.list(queue, { pageSize: 1_000 }));
  assert.equal(listed.length, 8_500);
  assert.deepEqual(
    listed.map(({ id }) => id),
    submitted.map(({ id }) => id),
  );
});

test("submitMany reports each outcome, or with atomic accepts nothing", async () => {
  const queue = await node.queue();
  const packages = [{ queue }, { queue: "missing" }];
  await assert.rejects(node.client.submitMany(packages, { atomic: true }), wharf.QueueNotFoundError);
  assert.equal((await node.client.getQueue(queue)).stats.ready, 0);
  const error = await node.client.submitMany([...packages, { queue, payload: 1n }, { queue }]).catch((error) => error);
  assert.ok(error instanceof wharf.BatchError);
  assert.deepEqual(
    error.results.map((result) => result.constructor.name),
    ["Submitted", "QueueNotFoundError", "TypeError", "Submitted"],
  );
  assert.equal((await node.client.getQueue(queue)).stats.ready, 2);
});

test("call cancels its package when the caller gives up, and wait does not", async () => {
  const queue = await node.queue();
  const controller = new AbortController();
  const call = node.client.call(queue, 1, { id: "a", signal: controller.signal });
  await until(async () => (await node.client.getQueue(queue)).stats.ready === 1);
  await assert.rejects(node.client.wait(queue, "a", { timeout: 50 }), wharf.DeadlineError);
  assert.equal((await node.client.get(queue, "a")).state, "READY");
  controller.abort();
  await assert.rejects(call, { name: "AbortError" });
  const cancelled = await node.client.wait(queue, "a");
  assert.throws(() => cancelled.decodeResult(), {
    name: "PackageFailedError",
    message: /CANCELLED: the caller stopped waiting/,
  });
});

test("watch streams changes, and resumes from a revision", async () => {
  const queue = await node.queue();
  const feed = await node.client.watch({ queue });
  await (await node.client.submit(queue, 1)).cancel();
  const events = await collect(feed, 2);
  assert.deepEqual(
    events.map((event) => event.package.state),
    ["READY", "CANCELLED"],
  );
  const [replayed] = await collect(await node.client.watch({ queue, startRevision: events[1].revision }), 1);
  assert.deepEqual([replayed.from, replayed.revision], ["READY", events[1].revision]);
});

test("a watch that is read late loses nothing, and a signal ends it", async () => {
  const queue = await node.queue();
  const controller = new AbortController();
  const feed = await node.client.watch({ queue, signal: controller.signal });
  const submitted = await node.client.submitMany(Array.from({ length: 2_500 }, () => ({ queue })));
  for (const { id } of submitted) assert.equal((await feed.next()).value.package.id, id);
  controller.abort();
  await assert.rejects(feed.next(), { name: "AbortError" });
});

test("publish reaches routes and subscribers", async () => {
  const { client } = node;
  const queue = await node.queue();
  await client.createRoute({ name: "eu", glob: "orders.eu.>", queue });
  const feed = await client.subscribe("orders.>");
  const [copy] = await client.publish("orders.eu.created", { n: 1 }, { kind: "order" });
  const [message] = await collect(feed, 1);
  assert.deepEqual([message.subject, message.kind, message.json()], ["orders.eu.created", "order", { n: 1 }]);
  assert.deepEqual([copy.queue, (await copy.get()).json()], [queue, { n: 1 }]);
  assert.deepEqual(
    (await collect(client.listRoutes())).map(({ name }) => name),
    ["eu"],
  );
  await client.deleteRoute("eu");
  await assert.rejects(client.publish("invoices.created"), wharf.UnroutableError);
  await assert.rejects(client.subscribe({ regex: "(" }), wharf.InvalidArgumentError);
});

test("attributes support compare-and-set and watches", async () => {
  const { client } = node;
  const feed = await client.watchAttributes({ prefix: "cursor/" });
  const { revision } = await client.setAttribute("cursor/a", { at: 1 }, { ifRevision: 0 });
  await assert.rejects(client.setAttribute("cursor/a", { at: 2 }, { ifRevision: 0 }), wharf.RevisionMismatchError);
  await client.setAttribute("cursor/a", { at: 3 }, { ifRevision: revision });
  assert.deepEqual(
    (await collect(client.listAttributes({ prefix: "cursor/" }))).map((item) => item.decode()),
    [{ at: 3 }],
  );
  await client.deleteAttribute("cursor/a");
  await assert.rejects(client.getAttribute("cursor/a"), wharf.AttributeNotFoundError);
  const events = await collect(feed, 3);
  assert.deepEqual(
    events.map(({ attribute, deleted }) => [attribute.decode().at, deleted]),
    [
      [1, false],
      [3, false],
      [3, true],
    ],
  );
});

test("queues can be changed, paused, sealed, purged and deleted", async () => {
  const { client } = node;
  const queue = await node.queue({ maxRun: 1_500, allowedKinds: ["a"], backoff: { initial: 250 } });
  await assert.rejects(client.submit(queue, 1, { kind: "b" }), wharf.ValidationError);
  const { settings } = await client.updateQueue(queue, { maxRun: null, maxAttempts: 2, backoff: { max: 9_000 } });
  assert.deepEqual([settings.maxRun, settings.maxAttempts, settings.allowedKinds], [undefined, 2, ["a"]]);
  assert.deepEqual(settings.backoff, { initial: 250, max: 9_000, multiplier: 2 });
  assert.deepEqual([(await client.pauseQueue(queue)).paused, (await client.resumeQueue(queue)).paused], [true, false]);
  await client.submit(queue, 1, { kind: "a" });
  await client.sealQueue(queue);
  await assert.rejects(client.submit(queue, 1, { kind: "a" }), wharf.QueueSealedError);
  assert.equal(await client.purge(queue), 1);
  assert.equal((await client.waitQueue(queue)).ended, true);
  assert.equal((await client.unsealQueue(queue)).sealed, false);
  await client.deleteQueue(queue);
  assert.deepEqual(await collect(client.listQueues({ prefix: queue })), []);
  await assert.rejects(client.deleteQueue(queue), wharf.QueueNotFoundError);
});

test("an unreachable node is skipped, or named if it is the only one", async () => {
  const dead = `127.0.0.1:${await freePort()}`;
  const queue = await node.queue();
  assert.equal((await new wharf.Client({ addr: [dead, node.addr] }).submit(queue)).queue, queue);
  const expected = {
    name: "UnavailableError",
    message: new RegExp(dead),
    outcomeUnknown: false,
    metadata: { id: "a" },
  };
  await assert.rejects(new wharf.Client({ addr: dead, timeout: STALL_MS }).submit(queue, 1, { id: "a" }), expected);
});

test("close rejects calls in progress and later ones", async () => {
  const queue = await node.queue();
  const client = new wharf.Client({ addr: node.addr });
  const waiting = (await client.submit(queue)).result();
  client.close();
  await assert.rejects(waiting, /the client is closed/);
  await assert.rejects(client.submit(queue), /the client is closed/);
});

test("a script exits without closing its client", async () => {
  const queue = await node.queue();
  const script = `new (require("wharf").Client)().submit("${queue}", 1, { id: "a" }).then((submitted) => submitted.get())`;
  const options = { env: { WHARF_ADDR: node.addr }, cwd: new URL("..", import.meta.url) };
  assert.equal(await launch(process.execPath, ["-e", script], options).exited, 0);
  assert.equal((await node.client.get(queue, "a")).state, "READY");
});

test("a value that JSON would store as {} is rejected", async () => {
  const queue = await node.queue();
  for (const value of [new Map([[1, 2]]), new Set([1]), Promise.resolve(1), [1].values(), new Blob(["a"])]) {
    await assert.rejects(node.client.submit(queue, value), /cannot be converted to JSON/);
    await assert.rejects(node.client.submit(queue, [{ nested: value }]), /in `nested` cannot be converted/);
  }
  const payload = [{}, "{}", new (class {})(), Object.assign(new Set(), { toJSON: () => [1] })];
  assert.deepEqual((await (await node.client.submit(queue, payload)).get()).json(), [{}, "{}", {}, [1]]);
});

test("a duplicate has the state of the earlier package", async () => {
  const queue = await node.queue();
  const first = await node.client.submit(queue, "", { id: "a" });
  await first.cancel();
  assert.deepEqual([first.state, (await node.client.submit(queue, "", { id: "a" })).state], [undefined, "CANCELLED"]);
});

test("every row of an array gets an outcome and an id", async () => {
  const queue = await node.queue();
  const mixed = await node.client.submitMany([{ queue }, { queue, labels: { n: 1 } }, null]).catch((error) => error);
  assert.deepEqual([mixed.ids[0], new Set(mixed.ids).size], [mixed.results[0].id, 3]);
  const client = new wharf.Client({ addr: `127.0.0.1:${await freePort()}`, timeout: 100 });
  const rows = Array(20).fill({ queue, payload: Buffer.alloc(1 << 20) });
  const { results, ids, outcomeUnknown } = await client.submitMany(rows).catch((error) => error);
  assert.deepEqual([results.map(({ metadata }) => metadata.id), ids.length, outcomeUnknown], [ids, 20, false]);
});

for (const atomic of [false, true]) {
  test(`if the input throws, onResult reports exactly what was stored (atomic: ${atomic})`, async () => {
    const [queue, results] = [await node.queue(), []];
    function* packages() {
      yield* Array(3).fill({ queue });
      throw new RangeError("bad row");
    }
    await assert.rejects(
      node.client.submitMany(packages(), { atomic, onResult: (one) => results.push(one) }),
      RangeError,
    );
    assert.deepEqual(
      results.map((one) => one instanceof Error),
      Array(3).fill(atomic),
    );
    assert.equal((await node.client.getQueue(queue)).stats.ready, atomic ? 0 : 3);
  });
}

test("an aborted submitMany reports no stored package as failed", async () => {
  const [queue, results, controller] = [await node.queue(), new Map(), new AbortController()];
  const onResult = (result, { id }) => (results.set(id, result), controller.abort());
  const rows = Array(60).fill({ queue, payload: Buffer.alloc(100_000) });
  await assert.rejects(node.client.submitMany(rows, { signal: controller.signal, onResult }), { name: "AbortError" });
  const stored = (await collect(node.client.list(queue))).map(({ id }) => results.get(id));
  assert.deepEqual([results.size, stored.length > 0, stored.length < 60], [60, true, true]);
  assert.ok(stored.every((result) => result instanceof wharf.Submitted || result.outcomeUnknown));
});
