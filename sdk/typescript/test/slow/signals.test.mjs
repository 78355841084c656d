import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode } from "../support/fixtures.mjs";

const node = sharedNode();

test("SIGTERM ends a server that embeds a worker, but not a process that shuts down by itself", async (t) => {
  const serve = `require("node:net").createServer().listen(0, "127.0.0.1");`;
  const children = [];
  for (const setup of ["", `${serve} process.once("SIGTERM", () => {});`, serve]) {
    const queue = await node.queue();
    const script = `${setup}
      process.stdin.on("data", () => process.exit(0));
      new (require("wharf").Worker)().handler("${queue}", () => {}).run().then(() => console.log("drained"));`;
    const child = node.spawn(t, "-e", script);
    await node.client.call(queue);
    child.kill("SIGTERM");
    await child.printed("drained");
    children.push(child);
  }
  assert.equal(await children.pop().exited, "SIGTERM");
  for (const child of children) {
    child.stdin.write("\n");
    assert.equal(await child.exited, 0);
  }
});
