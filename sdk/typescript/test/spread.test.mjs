import assert from "node:assert/strict";
import { test } from "node:test";
import { Spread } from "../dist/session/spread.js";

/** The pause at the middle of the random range, after these reports of the fleet's size. */
function medianPause(t, sessionGraceMs, ...reports) {
  t.mock.method(Math, "random", () => 0.5);
  const spread = Object.assign(new Spread(), { sessionGraceMs });
  reports.forEach((workers) => spread.report(workers));
  return spread.pause();
}

test("only a large fleet spreads its reconnects, and within the grace period", (t) => {
  assert.equal(medianPause(t, 15_000, 250), 0);
  assert.equal(medianPause(t, 15_000, 50_000), 1_500);
  assert.equal(medianPause(t, 1_000, 50_000), 300);
});

test("a fleet that looks small after a failover is still treated as large, for a while", (t) => {
  assert.ok(medianPause(t, 15_000, 5_000, 1) > 500);
  assert.equal(medianPause(t, 15_000, 5_000, ...Array(60).fill(1)), 0);
});
