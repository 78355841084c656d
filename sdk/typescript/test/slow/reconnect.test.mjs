// Nodes that take many seconds to accept a submit, as when a large fleet reconnects.

import assert from "node:assert/strict";
import { connect, createServer } from "node:http2";
import { test } from "node:test";
import { Client } from "wharf";
import { sharedNode } from "../support/fixtures.mjs";
import { listen } from "../support/proxy.mjs";

const node = sharedNode();

/** Answers HTTP/2 pings at once, but forwards each call after `delay` milliseconds. */
async function slowCalls(t, delay) {
  const proxy = { connections: 0 };
  const upstream = connect(`http://${node.addr}`);
  t.after(() => upstream.destroy());
  const server = createServer().on("connection", () => proxy.connections++);
  server.on("stream", (near, headers) => {
    const timer = setTimeout(() => {
      near.respond({ "content-type": "application/grpc" });
      near.pipe(upstream.request(headers).on("error", () => {})).pipe(near);
    }, delay);
    near.on("error", () => {}).on("aborted", () => clearTimeout(timer));
  });
  return Object.assign(proxy, { addr: `127.0.0.1:${await listen(t, server)}` });
}

test("a slow submit is repeated on the same connection with a longer timeout", async (t) => {
  const proxy = await slowCalls(t, 9_000); // a commit with 3-second flushes
  await new Client({ addr: proxy.addr }).submit(await node.queue());
  assert.equal(proxy.connections, 1);
});
