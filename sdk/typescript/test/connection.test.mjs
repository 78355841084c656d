// Addresses, TLS and tokens. TLS ends at a proxy in front of a real node, and a mock checks the tokens.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer as createHttp2Server } from "node:http2";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, test } from "node:test";
import { createServer as createTlsServer } from "node:tls";
import { Client, TlsError, UnauthenticatedError } from "wharf";
import { resolveConfig } from "../dist/config.js";
import { ownCluster, sharedNode, until } from "./support/fixtures.mjs";
import { forwardTo, listen } from "./support/proxy.mjs";

const node = sharedNode();
const directory = mkdtempSync(join(tmpdir(), "wharf-ts-"));
after(() => rmSync(directory, { recursive: true }));

function selfSigned(name, altName) {
  const [cert, key] = [join(directory, `${name}.crt`), join(directory, `${name}.key`)];
  const args = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=${name}`.split(" ");
  execFileSync("openssl", [...args, "-addext", `subjectAltName=${altName}`, "-out", cert, "-keyout", key], {
    stdio: "pipe",
  });
  return { cert, key };
}

async function tlsProxy(t, { cert, key }, extra) {
  const options = { cert: readFileSync(cert), key: readFileSync(key), ALPNProtocols: ["h2"], ...extra };
  return `127.0.0.1:${await listen(t, createTlsServer(options, forwardTo(node.addr)))}`;
}

/** Answers every call with a status and no message. */
async function mock(t, respond) {
  const server = createHttp2Server().on("stream", (stream, headers) => {
    stream.on("error", () => {});
    stream.respond({ "content-type": "application/grpc", ...respond(headers) }, { endStream: true });
  });
  return `127.0.0.1:${await listen(t, server)}`;
}

test("options take precedence over the environment", () => {
  const env = { WHARF_ADDR: " a:1, https://b/ ,[::1]:3,", WHARF_TOKEN: "secret\n" };
  const { addrs, token, tls } = resolveConfig({}, env);
  assert.deepEqual([addrs, token, Boolean(tls)], [["a:1", "b:7411", "[::1]:3"], "secret", true]);
  const own = resolveConfig({ addr: "localhost:9", token: "own" }, env);
  assert.deepEqual([own.addrs, own.token, own.tls], [["localhost:9"], "own", undefined]);
  assert.deepEqual(resolveConfig({}, {}).addrs, ["127.0.0.1:7411"]);
  assert.throws(() => resolveConfig({ addr: "a:b" }, {}), /invalid address `a:b`/);
  assert.throws(() => resolveConfig({}, { WHARF_TLS: "maybe" }), /WHARF_TLS must be true or false/);
});

test("a token needs TLS or permission to leave the host", () => {
  const env = { WHARF_ADDR: "wharf.invalid", WHARF_TOKEN: "secret" };
  assert.throws(() => resolveConfig({}, env), /in plaintext.*WHARF_INSECURE_TOKEN/);
  for (const name of ["WHARF_INSECURE_TOKEN", "WHARF_TLS"])
    assert.equal(resolveConfig({}, { ...env, [name]: "true" }).token, "secret");
});

test("the client and the worker use mutual TLS", async (t) => {
  const [server, own] = [selfSigned("server", "IP:127.0.0.1"), selfSigned("client", "DNS:client")];
  const addr = await tlsProxy(t, server, { requestCert: true, ca: readFileSync(own.cert) });
  const options = { addr, ca: server.cert, ...own, followLeader: false };
  const queue = await node.queue();
  node.worker(t, (worker) => worker.handler(queue, () => "secure"), options);
  assert.equal(await new Client(options).call(queue), "secure");
});

test("TLS errors name their cause", async (t) => {
  const [server, other] = [selfSigned("named", "DNS:wharf.invalid"), selfSigned("other", "DNS:other.invalid")];
  const addr = await tlsProxy(t, server);
  await assert.rejects(new Client({ addr, ca: server.cert }).status(), { name: "TlsError", message: /does not match/ });
  await assert.rejects(new Client({ addr, ca: other.cert }).submit("q"), { name: "TlsError", message: /self.signed/ });
  await assert.rejects(new Client({ addr: node.addr, tls: true }).status(), {
    name: "TlsError",
    message: /does not use TLS/,
  });
  await assert.rejects(
    node.worker(t, (worker) => worker.handler("q", () => {}), { addr, ca: other.cert }).done,
    TlsError,
  );
});

test("the token is sent as a bearer token and follows its file, and a rejection is final", async (t) => {
  const seen = [];
  const addr = await mock(t, ({ authorization }) => (seen.push(authorization), { "grpc-status": 16 }));
  const tokenFile = join(directory, "token");
  writeFileSync(tokenFile, "\ufefffirst\r\n");
  const client = new Client({ addr, tokenFile });
  await assert.rejects(client.submit("q"), UnauthenticatedError);
  await assert.rejects(client.watch(), UnauthenticatedError);
  await assert.rejects(
    node.worker(t, (worker) => worker.handler("q", () => {}), { addr, tokenFile }).done,
    UnauthenticatedError,
  );
  assert.deepEqual(seen, Array(3).fill("Bearer first"));
  writeFileSync(tokenFile, "second\n");
  await until(() => client.status().catch(() => seen.at(-1) === "Bearer second"));
});

test("a leader hint to another cluster is not followed", async (t) => {
  const queue = await node.queue();
  const addr = await mock(t, () => ({ "grpc-status": 14, "wharf-leader": node.addr, "wharf-cluster": "another" }));
  await assert.rejects(new Client({ addr, timeout: 1_500 }).submit(queue), { code: /UNAVAILABLE|DEADLINE_EXCEEDED/ });
  assert.equal((await node.client.getQueue(queue)).stats.ready, 0);
});

test("a client that knows only a follower moves to the leader", async (t) => {
  const three = await ownCluster(t, 3);
  const follower = ((await three.leader()) % 3) + 1;
  const client = new Client({ addr: three.cluster.address(follower) });
  const status = await until(async () => {
    const status = await client.status();
    return status.node === status.leader && status;
  });
  assert.equal(status.leaderClientAddr, three.cluster.address(status.node));
});
