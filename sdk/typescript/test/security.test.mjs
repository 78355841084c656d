// TLS, tokens and permissions, against a secured node.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { createServer as createTlsServer } from "node:tls";
import { Client, PermissionDeniedError, RedactedError, TokenExpiredError, UnauthenticatedError } from "wharf";
import { collect, ownCluster, sharedNode } from "./support/fixtures.mjs";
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

test("a token file overrides the token, and may come from Windows", async (t) => {
  const { options } = await node.principal("read:*");
  const [queue, tokenFile] = [await node.queue(), join(node.cluster.directory, "token")];
  writeFileSync(tokenFile, `\ufeff${options.token}\r\n`);
  assert.equal((await new Client({ ...options, token: "overridden", tokenFile }).getQueue(queue)).name, queue);
  await assert.rejects(idleWorker(t, queue, { token: "overridden", tokenFile }), PermissionDeniedError);
});

const file = (path) => join(node.cluster.directory, path);

test("an unusable key or CA is reported with its file", async (t) => {
  const pem = (options) => generateKeyPairSync("ed448").privateKey.export({ type: "pkcs8", format: "pem", ...options });
  for (const [option, text, message] of [
    ["key", pem(), /bad.pem\) is not the private key of cert/],
    ["key", pem({ cipher: "aes-128-cbc", passphrase: "secret" }), /bad.pem\): it must not be encrypted/],
    ["ca", "-----BEGIN CERTIFICATE-----\nAAAA", /cannot use ca .*bad.pem/],
  ]) {
    writeFileSync(file("bad.pem"), text);
    const options = { cert: file("tls/node-1/tls.crt"), key: file("tls/node-1/tls.key"), [option]: file("bad.pem") };
    assert.throws(() => new Client({ addr: node.addr, ...options }), { name: "InvalidArgumentError", message });
    await assert.rejects(idleWorker(t, "q", options), { name: "InvalidArgumentError", message });
  }
});

test("an issuing CA is trusted without its root", async (t) => {
  for (const [name, flags] of [
    ["root", ""],
    ["issuing", "-CA root.crt -CAkey root.key"],
    ["sibling", "-CA root.crt -CAkey root.key"],
    ["leaf", "-CA issuing.crt -CAkey issuing.key -addext subjectAltName=IP:127.0.0.1"],
  ]) {
    const args = `req -x509 -newkey ed25519 -noenc -subj /CN=${name} -out ${name}.crt -keyout ${name}.key ${flags}`;
    execFileSync("openssl", args.trim().split(" "), { cwd: node.cluster.directory, stdio: "pipe" });
  }
  const identity = { cert: readFileSync(file("leaf.crt")), key: readFileSync(file("leaf.key")), ALPNProtocols: ["h2"] };
  const addr = `127.0.0.1:${await listen(t, createTlsServer(identity, forwardTo((await ownCluster(t, 1)).addr)))}`;
  const status = (ca) => new Client({ addr, ca: file(ca), followLeader: false }).status();
  assert.equal((await status("issuing.crt")).node, 1);
  await assert.rejects(status("sibling.crt"), { name: "TlsError" });
});
