// Addresses and leader hints.

import assert from "node:assert/strict";
import { on, once } from "node:events";
import { constants, createServer as createHttp2Server } from "node:http2";
import { createServer } from "node:net";
import { test } from "node:test";
import { Client } from "wharf";
import { resolveConfig } from "../dist/config.js";
import { collect, sharedNode, until } from "./support/fixtures.mjs";
import { forwardTo, listen } from "./support/proxy.mjs";

const node = sharedNode();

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

test("a leader hint gets no token before it is trusted", async (t) => {
  const seen = [];
  const hinted = await mock(t, ({ authorization }) => (seen.push(authorization), { "grpc-status": 14 }));
  const addr = await mock(t, () => ({ "grpc-status": 5, "wharf-leader": hinted, "wharf-cluster": "one" }));
  await assert.rejects(new Client({ addr, token: "secret" }).getQueue("q"), { code: "NOT_FOUND" });
  await until(() => seen.length);
  assert.deepEqual(seen, [undefined]);
});

test("the status names the leader", async () => {
  const status = await node.client.status();
  assert.deepEqual([status.node, status.leader, status.leaderClientAddr], [1, 1, node.addr]);
});

test("responses are reassembled, and broken ones are errors", async (t) => {
  let respond;
  const server = createHttp2Server().on("stream", (stream) => respond(stream.on("error", () => {}).resume()));
  const client = new Client({ addr: `127.0.0.1:${await listen(t, server)}` });
  const body = (bytes) => async (stream) => {
    stream.respond({ "content-type": "application/grpc" }, { waitForTrailers: true });
    stream.on("wantTrailers", () => stream.sendTrailers({ "grpc-status": 0 }));
    for (const byte of bytes) await new Promise((sent) => stream.write(Buffer.of(byte), sent));
    stream.end();
  };
  const seven = body([0, 0, 0, 0, 2, 8, 7]);
  const unknown = { code: "UNAVAILABLE", outcomeUnknown: true };
  for (const [broken, expected] of [
    [body([0, 0, 0, 0, 2, 8]), unknown],
    [body([0, 255, 0, 0, 0]), /cannot be decoded/],
    [body([1, 0, 0, 0, 0]), /cannot be decoded/],
    [body([]), /sent no response/],
    [(stream) => stream.close(constants.NGHTTP2_INTERNAL_ERROR), unknown],
    [(stream) => stream.session.destroy(), unknown],
    [(stream) => (stream.respond({ ":status": 404 }), stream.end("<html>")), { code: "UNIMPLEMENTED", message: /404/ }],
    [(stream) => stream.respond({ "grpc-status": 5, "grpc-message": "caf%C3%A9" }, { endStream: true }), /café/],
  ]) {
    respond = broken;
    await assert.rejects(client.purge("q"), expected);
    respond = seven;
    assert.equal(await client.purge("q"), 7);
  }
  // A call outlives a GOAWAY, and a refused stream is safe to repeat.
  respond = (stream) => (stream.session.close(), seven(stream));
  assert.equal(await client.purge("q"), 7);
  respond = (stream) => ((respond = seven), stream.close(constants.NGHTTP2_REFUSED_STREAM));
  assert.equal(await client.purge("q"), 7);
});

test("an IPv6 address keeps its brackets in the request", async (t) => {
  let authority;
  const ipv4 = await mock(t, (headers) => ((authority = headers[":authority"]), { "grpc-status": 5 }));
  const addr = `[::ffff:7f00:1]:${ipv4.split(":")[1]}`;
  await assert.rejects(new Client({ addr }).getQueue("q"), { code: "NOT_FOUND" });
  assert.equal(authority, addr);
});

for (const first of ["refuses connections", "accepts connections but does not serve them"]) {
  test(`a program connects and exits if the first address of a host name ${first}`, async (t) => {
    const port = await listen(t, createServer(forwardTo(node.addr)));
    const broken = createServer((socket) =>
      socket
        .on("error", () => {})
        .resume()
        .end(),
    );
    if (first.startsWith("accepts")) await once(broken.listen(port, "127.0.0.2"), "listening");
    t.after(() => broken.close());
    const script = `
      const addresses = ["127.0.0.2", "127.0.0.1"].map((address) => ({ address, family: 4 }));
      require("node:dns").lookup = (host, options, done) => setImmediate(done, null, addresses);
      new (require("wharf").Client)({ addr: "localhost:${port}", followLeader: false, timeout: 120_000 }).status();`;
    const child = node.spawn(t, "-e", script);
    assert.equal(await child.exited, 0, child.logs);
  });
}

test("an unimplemented method asks for an upgrade, and causes no other request", async (t) => {
  const paths = [];
  const addr = await mock(t, (headers) => (paths.push(headers[":path"]), { "grpc-status": 12 }));
  await assert.rejects(new Client({ addr }).purgeMatching({ queue: "q", kind: "a" }), /upgrade all nodes/);
  assert.deepEqual(paths, ["/wharf.v1.SelectionService/ChangePackages"]);
});

test("after a GOAWAY, a call waits for a peer that is alive, and not for one that is silent", async (t) => {
  const [silenceTimeout, sockets] = [600, []];
  let hold;
  const server = createHttp2Server().on("stream", (stream) => {
    stream.on("error", () => {}).resume();
    stream.session.goaway(0, stream.id);
    hold(stream);
  });
  const addr = `127.0.0.1:${await listen(t, server)}`;
  // The client asks for a sign of life three times per `silenceTimeout`.
  hold = async (stream) => {
    await collect(on(stream.session, "remoteSettings"), 5);
    stream.respond({ "content-type": "application/grpc", "grpc-status": 5 }, { endStream: true });
  };
  await assert.rejects(new Client({ addr, silenceTimeout }).retry("q", "a"), { code: "NOT_FOUND" });

  const relay = createServer((near) => (sockets.push(near), forwardTo(addr)(near)));
  hold = () => sockets.forEach((near) => near.unpipe());
  const silent = new Client({ addr: `127.0.0.1:${await listen(t, relay)}`, silenceTimeout });
  await assert.rejects(silent.retry("q", "a"), { message: /sent nothing/, outcomeUnknown: true });
});
