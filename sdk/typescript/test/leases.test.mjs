// A handler that catches a checkpoint's error must already be aborted, or it could start a compensating step.

import assert from "node:assert/strict";
import { test } from "node:test";
import { leaseLostError } from "../dist/errors.js";
import { Leases } from "../dist/session/leases.js";
import { Tickets } from "../dist/session/tickets.js";

const fence = 7;

for (const [cause, lose] of Object.entries({
  "the checkpoint's outcome": (leases) => leases.answer(fence, leaseLostError("parked"), 0),
  "a revocation": (leases) => leases.revoke(fence, "parked"),
  "a reconnection": (leases) => leases.resume([{ fence, kind: "GONE" }], 0),
  "another client's settlement": (leases) => leases.resume([{ fence, kind: "SETTLED" }], 0),
  "the queue's deletion": (leases) => leases.loseQueue("q"),
})) {
  test(`a lease that ends with ${cause} is revoked before its checkpoint rejects`, () => {
    const [tickets, notices] = [new Tickets(Tickets.allocate(1)), []];
    const leases = new Leases(tickets, (notice) => notice.type === "log" || notices.push(notice), assert.fail);
    tickets.claim(leases.add({ package: { queue: "q", id: "a" }, fence, lease: 30_000 }, false, 0));
    leases.checkpoint(leases.byFence.get(fence), { serial: 1, data: Buffer.from("saved") });
    assert.equal([...leases.requests(0)].length, 1);
    lose(leases);
    const received = notices.map(({ type, error }) => error?.reason ?? type);
    assert.deepEqual(received, ["revoke", "LEASE_LOST"]);
  });
}
