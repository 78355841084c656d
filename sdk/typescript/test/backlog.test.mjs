// Results that wait for a simulated link.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Leases } from "../dist/session/leases.js";
import { Tickets } from "../dist/session/tickets.js";
import { Batcher } from "../dist/worker/batcher.js";

const [STEP_MS, ROUND_TRIP_MS] = [50, 300];
const itemsOf = ({ done, extend }) => done?.completions ?? extend.extensions;

/** The leases 1 to `count` have finished, while lease 0 is still running. */
function backlog(count, size, lease) {
  const leases = new Leases(new Tickets(Tickets.allocate(1)), () => {}, assert.fail);
  const result = { data: Buffer.alloc(size) };
  for (let fence = 0; fence <= count; fence++) {
    leases.add({ package: { queue: "q", id: "id" }, fence, lease }, false, 0);
    if (fence > 0) leases.settle(leases.byFence.get(fence), { kind: "done", result });
  }
  return leases;
}

for (const [rate, size, lease, within] of [
  [125, 40_000, 5_000, 50_000],
  [125, 250_000, 5_000, 250_000],
  [125, 40_000, 30_000, 34_000],
  [1e6, 40_000, 30_000, 2_000],
  [1e6, 40_000, 1_000, 5_000],
]) {
  test(`results of ${size} bytes fill a link of ${rate} kB/s and keep leases of ${lease} ms`, () => {
    const [leases, renewedAt, outcomes] = [backlog(100, size, lease), [], []];
    for (let now = 0, freeAt = 0; now < within; now += STEP_MS) {
      for (const { fence } of outcomes[now / STEP_MS] ?? []) {
        renewedAt[fence] = now;
        leases.answer(fence, undefined, now);
      }
      for (const fence of leases.byFence.keys()) assert.ok(now - (renewedAt[fence] ?? 0) < lease, "a lease expired");
      leases.checkTimers(now);
      for (const items of [...leases.requests(now)].map(itemsOf)) {
        freeAt = Math.max(freeAt, now) + items.reduce((sum, { result }) => sum + 10 + (result?.length ?? 0), 0) / rate;
        (outcomes[Math.round((freeAt + ROUND_TRIP_MS) / STEP_MS)] ??= []).push(...items);
      }
    }
    assert.deepEqual([...leases.byFence.keys()], [0]);
  });
}

test("lost leases and streams leave the window", () => {
  const leases = backlog(3, 200_000, 60_000);
  const sent = () => [...leases.requests(0)].flatMap(itemsOf).map(({ fence }) => fence);
  assert.deepEqual(sent(), [1]);
  leases.revoke(2, "cancelled");
  leases.answer(1, undefined, 0);
  assert.deepEqual(sent(), [3]);
  leases.resume([], 0);
  assert.deepEqual(sent(), [3]);
});

/** The concurrency is 4. The first `count` leases have finished, and four more are prefetched. */
function prefetching(count, size, upload = assert.fail) {
  const [tickets, notices] = [new Tickets(Tickets.allocate(1)), []];
  const leases = new Leases(tickets, ({ type }) => notices.push(type), upload);
  const batcher = new Batcher({ size: 2, wait: 0 }, tickets);
  const add = (fence) => leases.add({ package: { queue: "q", id: "id" }, fence, lease: 60_000 }, false, 0);
  for (let fence = 1; fence <= count; fence++) {
    tickets.claim(add(fence));
    leases.settle(leases.byFence.get(fence), { kind: "done", result: { data: Buffer.alloc(size) } });
  }
  const waiting = [1, 2, 3, 4].map((n) => add(count + n));
  for (const ticket of waiting) batcher.add({}, ticket, 0);
  const flush = (now) => {
    Array.from(leases.requests(now));
    leases.limitStarts(4);
    const startable = waiting.filter((ticket) => !tickets.isDeferred(ticket)).length;
    const woken = notices.splice(0).includes("wake");
    return { startable, batch: batcher.due() === 0, woken, announced: leases.announcesResults(now) };
  };
  return { leases, tickets, batcher, add, flush };
}

test("during a backlog only the oldest leases start", () => {
  const { leases, tickets, batcher, add, flush } = prefetching(4, 200_000);
  assert.deepEqual(flush(0), { startable: 0, batch: false, woken: false, announced: true });
  assert.ok(tickets.isDeferred(add(9)));
  assert.ok(!tickets.isDeferred(add(9)), "a retransmission must not block the packages behind it");
  batcher.flush(); // as in a drain
  assert.deepEqual(flush(0), { startable: 0, batch: false, woken: false, announced: false });
  leases.answer(1, undefined, 2_000);
  assert.deepEqual(flush(2_000), { startable: 1, batch: false, woken: true, announced: true });
  leases.answer(2, undefined, 4_000);
  assert.deepEqual(flush(4_000), { startable: 2, batch: true, woken: true, announced: true });
  leases.answer(3, undefined, 6_000);
  assert.deepEqual(flush(6_000), { startable: 4, batch: true, woken: true, announced: true });
});

test("results that fit delay nothing", () => {
  assert.deepEqual(prefetching(9, 1_000).flush(0), { startable: 4, batch: true, woken: false, announced: false });
});

test("more uploads than slots are a backlog", async () => {
  const finish = [];
  const { flush } = prefetching(5, 300_000, () => new Promise((resolve) => finish.push(resolve)));
  assert.deepEqual(flush(0), { startable: 0, batch: false, woken: false, announced: true });
  finish[0]();
  await new Promise(setImmediate);
  assert.deepEqual(flush(1_000), { startable: 4, batch: true, woken: true, announced: true });
});

test("refused results do not keep other packages from starting", () => {
  const { leases, flush } = prefetching(4, 200_000);
  flush(0);
  for (const fence of [1, 2]) {
    leases.answer(fence, { code: "RESOURCE_EXHAUSTED", reason: "QUOTA_EXCEEDED" }, fence * 2_000);
    assert.equal(flush(fence * 2_000).startable, fence);
  }
});
