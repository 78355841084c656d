import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode } from "../support/fixtures.mjs";

const node = sharedNode();

test("SIGTERM ends a drained process whatever it has open, unless it shuts down by itself", async (t) => {
  const serve = `require("node:net").createServer().listen(0, "127.0.0.1");`;
  const listen = `${serve} process.once("SIGTERM", () => {}); process.stdin.on("data", () => process.exit(0));`;
  const children = [];
  for (const setup of [listen, "process.exitCode = 3;", serve, "process.stdin.resume();", "setInterval(Date, 1000);"]) {
    const queue = await node.queue();
    const script = `${setup}
      new (require("wharf").Worker)().handler("${queue}", () => {}).run().then(() => console.log("drained"));`;
    const child = node.spawn(t, "-e", script);
    await node.client.call(queue);
    child.kill("SIGTERM");
    await child.printed("drained");
    children.push(child);
  }
  const [listening, ...others] = children;
  assert.deepEqual(await Promise.all(others.map(({ exited }) => exited)), [3, "SIGTERM", "SIGTERM", "SIGTERM"]);
  listening.stdin.write("\n");
  assert.equal(await listening.exited, 0);
});

test("the timer that ends a drained process starts after its shutdown hooks", async (t) => {
  const queue = await node.queue();
  const script = `new (require("wharf").Worker)().handler("${queue}", () => {})
    .onShutdown(() => require("node:timers/promises").setTimeout(12_000)).run().then(() => console.log("flushed"));`;
  const child = node.spawn(t, "-e", script);
  await node.client.call(queue);
  child.kill("SIGTERM");
  assert.equal(await child.exited, 0);
});
