import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Client, TokenExpiredError } from "wharf";
import { collect, gate, sharedNode, until } from "../support/fixtures.mjs";

const node = sharedNode({ secure: true });

test("a running package and its caller outlive a client certificate that was renewed", async (t) => {
  const [queue, runs, finish] = [await node.queue(), [], gate()];
  await node.cluster.run("token", "create", "app", "--certificate-only", "--allow", "submit,work,read-payload:*");
  await node.cluster.run("tls", "issue", "--client", "app", "--expires", "10s");
  const [ca, cert, key] = ["ca.crt", "tls.crt", "tls.key"].map((name) =>
    join(node.cluster.directory, "tls/client-app", name),
  );
  const unrenewed = await new Client({ addr: node.addr, ca, cert: readFileSync(cert), key: readFileSync(key) }).watch();
  node.worker(t, (worker) => worker.handler(queue, (pkg) => (runs.push(pkg.id), finish.opened)), { cert, key });
  const client = new Client({ addr: node.addr, ca, cert, key });
  const first = client.call(queue, 0, { id: "a" });
  await until(() => runs.length);
  await node.cluster.run("tls", "issue", "--client", "app");
  await assert.rejects(collect(unrenewed), TokenExpiredError);
  finish.open("ok");
  assert.deepEqual([await first, await client.call(queue, 0, { id: "b" }), runs], ["ok", "ok", ["a", "b"]]);
});
