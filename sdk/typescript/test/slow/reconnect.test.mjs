// Nodes that take many seconds to accept a connection or a session, as when a large fleet reconnects.

import assert from "node:assert/strict";
import { connect, createServer } from "node:http2";
import { describe, test } from "node:test";
import { Client } from "wharf";
import { gate, proxiedCluster, sharedNode, until } from "../support/fixtures.mjs";
import { listen, slowHandshakes } from "../support/proxy.mjs";

const node = sharedNode();

/** Answers HTTP/2 pings at once, but forwards each call after `delay` milliseconds. */
async function slowCalls(t, delay) {
  const proxy = { connections: 0, calls: 0 };
  const upstream = connect(`http://${node.addr}`);
  t.after(() => upstream.destroy());
  const server = createServer().on("connection", () => proxy.connections++);
  server.on("stream", (near, headers) => {
    proxy.calls++;
    const timer = setTimeout(() => {
      near.respond({ "content-type": "application/grpc" });
      near.pipe(upstream.request(headers).on("error", () => {})).pipe(near);
    }, delay);
    near.on("error", () => {}).on("aborted", () => clearTimeout(timer));
  });
  return Object.assign(proxy, { addr: `127.0.0.1:${await listen(t, server)}` });
}

describe("slow nodes", { concurrency: true }, () => {
  for (const fault of ["kill", "freeze"]) {
    test(`${fault}: a failover takes one handshake per node`, async (t) => {
      const { three, leader, followers } = await proxiedCluster(t);
      // The server cannot see the proxies' backlog, so it does not extend the grace period by itself.
      await three.cluster.run("cluster", "set", "--failover-grace", "60s");
      for (const proxy of followers) proxy.delay = 7_000;
      const [queue, runs, finish] = [await three.queue(), [], gate()];
      const options = { ...three.cluster.admin, addr: [leader, ...followers].map(({ addr }) => addr) };
      three.worker(t, (worker) => worker.handler(queue, (pkg) => (runs.push(pkg.id), finish.opened)), options);
      const { id } = await three.client.submit(queue);
      await until(() => runs.length);
      await three.cluster[fault](leader.node);
      finish.open();
      const finished = await three.client.wait(queue, id, { timeout: 40_000 }).catch((error) => error);
      const connections = followers.map((proxy) => proxy.connections);
      assert.equal(Math.max(...connections), 1, `connections: ${connections}`);
      assert.deepEqual([finished.state, finished.attempts, runs], ["COMPLETED", 1, [id]]);
    });
  }

  test("a slow Welcome is awaited", async (t) => {
    const [queue, proxy] = [await node.queue(), await slowCalls(t, 10_000)];
    node.worker(t, (worker) => worker.handler(queue, () => "ok"), { addr: proxy.addr });
    assert.equal(await node.client.call(queue, 0, { timeout: 40_000 }), "ok");
    assert.deepEqual([proxy.connections, proxy.calls], [1, 1]);
  });

  test("a slow submit is repeated on the same connection with a longer timeout", async (t) => {
    const proxy = await slowCalls(t, 9_000); // a commit with 3-second flushes
    await new Client({ addr: proxy.addr }).submit(await node.queue());
    assert.equal(proxy.connections, 1);
  });

  test("a handshake that never finishes is replaced within the failover grace period", async (t) => {
    const proxy = await slowHandshakes(t, node.addr, 3_600_000);
    const status = new Client({ addr: proxy.addr, timeout: 15_000 }).status();
    await until(() => proxy.connections);
    proxy.delay = 0;
    await status;
  });
});
