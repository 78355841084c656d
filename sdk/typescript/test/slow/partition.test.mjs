// Handlers during a long outage.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { LeaseLostError } from "wharf";
import { gate, ownCluster, until } from "../support/fixtures.mjs";

test("a long outage aborts the handlers that watch for it, and keeps the results of the others", async (t) => {
  const one = await ownCluster(t, 1);
  const [queue, runs, aborted] = [await one.queue(), [], gate()];
  const waits = {
    signal: (pkg) => once(pkg.signal, "abort").then(() => aborted.open(pkg.signal.reason)),
    polling: (pkg) => aborted.opened.then(() => assert.ok(pkg.cancelled)),
    oblivious: () => aborted.opened,
  };
  const handler = (pkg) =>
    runs.includes(pkg.id) ? "second" : (runs.push(pkg.id), waits[pkg.id](pkg).then(() => "first"));
  const submitted = await one.client.submitMany(Object.keys(waits).map((id) => ({ queue, id })));
  const { worker } = one.worker(t, (worker) => worker.handler(queue, handler), { concurrency: 3 });
  await until(() => runs.length === 3);
  await one.cluster.kill(1);
  assert.ok((await aborted.opened) instanceof LeaseLostError);
  one.cluster.start(1);
  const finished = await Promise.all(submitted.map((each) => each.wait()));
  assert.deepEqual(
    finished.map((pkg) => `${pkg.decodeResult()} ${pkg.attempts}`),
    ["second 1", "second 1", "first 1"],
  );
  await worker.stop();
});
