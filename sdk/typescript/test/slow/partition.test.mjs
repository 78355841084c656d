// Workers and clients whose connection goes silent.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import { Client, LeaseLostError } from "wharf";
import { gate, ownCluster, sharedNode, until } from "../support/fixtures.mjs";
import { unreliableLink } from "../support/proxy.mjs";

const node = sharedNode();

describe("partitions", { concurrency: true }, () => {
  test("a silent connection to the only address is replaced", async (t) => {
    const [queue, link] = [await node.queue(), await unreliableLink(t, node.addr)];
    const client = new Client(link.options);
    node.worker(t, (worker) => worker.handler(queue, () => "ok"), link.options);
    await client.call(queue);
    link.silence();
    assert.equal(await client.call(queue), "ok");
  });

  test("a cut-off worker does not start a package that has moved", async (t) => {
    const [queue, link, runs, finish] = [await node.queue(), await unreliableLink(t, node.addr), [], gate()];
    const [, prefetched] = await node.client.submitMany(["a", "b"].map((id) => ({ queue, id })));
    node.worker(t, (worker) => worker.handler(queue, (pkg) => (runs.push(pkg.id), finish.opened)), link.options);
    await until(() => runs.length);
    link.down = true;
    link.silence();
    const other = node.worker(t, (worker) => worker.handler(queue, () => "moved"));
    assert.equal(await prefetched.result(), "moved");
    finish.open();
    await other.worker.stop();
    link.down = false;
    await node.client.call(queue, 0, { id: "c" });
    assert.deepEqual(runs, ["a", "c"]);
  });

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
});
