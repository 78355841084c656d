// Results that wait for a simulated link.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Leases } from "../dist/session/leases.js";
import { Tickets } from "../dist/session/tickets.js";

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
