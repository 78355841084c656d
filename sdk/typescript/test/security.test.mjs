// TLS, tokens and permissions, against a secured node.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { Client, PermissionDeniedError, RedactedError, TokenExpiredError, UnauthenticatedError } from "wharf";
import { collect, gate, ownCluster, sharedNode } from "./support/fixtures.mjs";
import { forwardTo, listen } from "./support/proxy.mjs";

const node = sharedNode({ secure: true });
const clientWith = async (allow) => new Client((await node.principal(allow)).options);
const idleWorker = (t, queue, options) => node.worker(t, (worker) => worker.handler(queue, () => {}), options).done;

test("least privilege is enough", async (t) => {
  const [queue, large] = [await node.queue({ maxResult: 2 << 20 }), Buffer.alloc(1 << 20)];
  const handler = async (pkg) => (await pkg.saveCheckpoint("half"), pkg.id === "large" ? large : pkg.json() * 2);
  node.worker(t, (worker) => worker.handler(queue, handler), (await node.principal(`work:${queue}`)).options);
  const { id } = await (await clientWith(`submit:${queue}`)).submit(queue, 1);
  assert.equal((await node.client.wait(queue, id)).decodeResult(), 2);
  const caller = await clientWith(`submit,read-payload:${queue}`);
  assert.equal(await (await caller.submit(queue, 21)).result(), 42);
  assert.ok(large.equals(await caller.call(queue, 0, { id: "large" })));
});

test("a denial names the permission", async (t) => {
  const [queue, other] = [await node.queue({ maxAttempts: 1 }), await node.queue()];
  const { options } = await node.principal(`submit,work:${queue}`);
  const denied = (needs) => ({ name: PermissionDeniedError.name, reason: "DENIED", message: new RegExp(needs) });
  const client = new Client(options);
  const submitted = await client.submit(queue);
  await assert.rejects(submitted.result(), denied(`read:${queue}`));
  await assert.rejects(client.submit(other), { ...denied(`submit:${other}`), outcomeUnknown: false });
  await assert.rejects(idleWorker(t, other, options), denied(`work:${other}`));
  node.worker(t, (worker) => worker.handler(queue, (pkg) => pkg.addChild(other)), options);
  assert.match((await node.client.wait(queue, submitted.id)).lastFailure.message, new RegExp(`submit:${other}`));
});

test("redacted content is an error", async (t) => {
  const queue = await node.queue();
  node.worker(t, (worker) => worker.handler(queue, () => "secret"), node.cluster.admin);
  const pkg = await (await (await clientWith(`submit,read:${queue}`)).submit(queue, [1])).wait();
  assert.deepEqual([pkg.state, pkg.redacted], ["COMPLETED", true]);
  for (const method of ["text", "json", "decode", "decodeResult"]) assert.throws(() => pkg[method](), RedactedError);
});

test("a client certificate from the environment names a principal", async (t) => {
  const queue = await node.queue();
  await node.cluster.run("token", "create", "app", "--certificate-only", "--allow", `submit,work,read-payload:${queue}`);
  await node.cluster.run("tls", "issue", "--client", "app");
  for (const [name, file] of Object.entries({ WHARF_CA: "ca.crt", WHARF_CERT: "tls.crt", WHARF_KEY: "tls.key" })) {
    process.env[name] = join(node.cluster.directory, "tls/client-app", file);
    t.after(() => delete process.env[name]);
  }
  node.worker(t, (worker) => worker.handler(queue, () => "ok"), { ca: undefined });
  assert.equal(await new Client({ addr: node.addr }).call(queue), "ok");
});

test("TLS errors name their cause", async (t) => {
  const { addr, cluster } = node;
  await cluster.run("tls", "init", "--dir", "other", "127.0.0.1");
  const ca = join(cluster.directory, "other/ca.crt");
  const untrusted = { name: "TlsError", reason: "TLS_FAILED", message: /certificate/ };
  await assert.rejects(new Client({ addr, ca }).submit("q"), untrusted);
  await assert.rejects(idleWorker(t, "q", { ca }), untrusted);
  const plaintext = { name: "TlsRequiredError", message: /WHARF_CA/ };
  await assert.rejects(new Client({ addr }).submit("q"), plaintext);
  await assert.rejects(idleWorker(t, "q", { ca: undefined }), plaintext);

  const one = await ownCluster(t, 1);
  await assert.rejects(new Client({ addr: one.addr, ca }).status(), { name: "TlsError", message: /does not use TLS/ });
  const unnamed = `127.0.0.2:${await listen(t, createServer(forwardTo(addr)), "127.0.0.2")}`;
  await assert.rejects(new Client({ ...cluster.admin, addr: unnamed }).status(), { message: /does not match/ });
});

test("a missing, wrong or expired token is an error", async () => {
  const options = { addr: node.addr, ca: node.cluster.admin.ca };
  await assert.rejects(new Client(options).submit("q"), { name: "UnauthenticatedError", message: /WHARF_TOKEN/ });
  await assert.rejects(new Client({ ...options, token: "wrong" }).watch(), UnauthenticatedError);
  const token = await node.cluster.run("token", "create", "brief", "--allow", "read:*", "--expires", "1s");
  await assert.rejects(new Client({ ...options, token }).watch().then(collect), TokenExpiredError);
});

test("streams survive new permissions and a rotated token", async (t) => {
  const queue = await node.queue();
  const { name, options } = await node.principal(`submit,work,read:${queue}`);
  const tokenFile = join(node.cluster.directory, "token");
  writeFileSync(tokenFile, `\ufeff${options.token}\r\n`);
  const client = new Client({ ...options, tokenFile });
  const feed = await client.watch({ queue, states: ["COMPLETED"] });
  const [runs, started, finish] = [[], gate(), gate()];
  const handler = (pkg) => (runs.push(pkg.id), started.open(), finish.opened);
  node.worker(t, (worker) => worker.handler(queue, handler), { tokenFile });
  await client.submit(queue, 0, { id: "a" });
  await started.opened;
  await node.cluster.run("token", "update", name, "--allow", `submit,work,read-payload:${queue}`);
  writeFileSync(tokenFile, await node.cluster.run("token", "rotate", name));
  // A second rotation ends the first token at once.
  await node.cluster.run("token", "rotate", name);
  finish.open();
  await client.submit(queue, 0, { id: "b" });
  const attempts = (await collect(feed, 2)).map((event) => event.package.attempts);
  assert.deepEqual([...runs, ...attempts], ["a", "b", 1, 1]);
  await assert.rejects(new Client(options).getQueue(queue), UnauthenticatedError);
});
