// The SDK inside an application's process: async context, fake timers and signals.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { freePort } from "./support/cluster.mjs";
import { sharedNode } from "./support/fixtures.mjs";

const node = sharedNode();

test("every handler starts in the async context of run()", async (t) => {
  const [queue, storage] = [await node.queue(), new AsyncLocalStorage()];
  const submitted = await node.client.submitMany(Array.from({ length: 20 }, (_, payload) => ({ queue, payload })));
  const handler = (pkg) => {
    const inherited = storage.getStore();
    storage.enterWith(pkg.id);
    return pkg.cancelled || pkg.json() % 2 ? inherited : Promise.resolve(inherited);
  };
  storage.run("root", () => node.worker(t, (worker) => worker.handler(queue, handler), { maxInFlight: 20 }));
  assert.deepEqual(await Promise.all(submitted.map((one) => one.result())), Array(20).fill("root"));
});

test("submits, retries, timeouts and workers run under fake timers", async (t) => {
  const queue = await node.queue();
  const script = `
    const { Client, Worker } = require("wharf");
    require("node:test").mock.timers.enable();
    performance.now = () => 0;
    const client = new Client({ addr: ["127.0.0.1:${await freePort()}", process.env.WHARF_ADDR] });
    const worker = new Worker().handler("${queue}", () => "ok");
    client.submitMany([{ queue: "${queue}" }]).then(async ([submitted]) => {
      console.log(await submitted.wait({ timeout: 50 }).catch((error) => error.name));
      worker.run();
      console.log(await submitted.result());
      await worker.stop();
    });`;
  const child = node.spawn(t, "-e", script);
  assert.deepEqual([await child.exited, child.events], [0, ["DeadlineError", "ok"]]);
});

test("the application's signal listener is called, and a forwarded copy does not interrupt its cleanup", async (t) => {
  const queue = await node.queue();
  const script = `
    // The 500 ms in which a second signal counts as a copy do not pass.
    const clock = require("../dist/clock.js"), { setTimeout } = clock;
    clock.performance.now = () => 0;
    clock.setTimeout = (callback, ms, ...args) => setTimeout(callback, ms === 500 ? 3_600_000 : ms, ...args);
    process.once("SIGTERM", () => console.log("listener"));
    new (require("wharf").Worker)().handler("${queue}", () => {}).run().then(() => {
      process.kill(process.pid, "SIGTERM");
      setImmediate(() => console.log("cleanup"));
    });`;
  const child = node.spawn(t, "-e", script);
  await node.client.call(queue);
  child.kill("SIGTERM");
  assert.deepEqual([await child.exited, child.events], [0, ["listener", "cleanup"]]);
});

test("a framework that stops the workers and raises the signal again ends the process", async (t) => {
  const queues = [await node.queue(), await node.queue()];
  const script = `
    const workers = ${JSON.stringify(queues)}.map((queue) => new (require("wharf").Worker)().handler(queue, () => {}));
    process.on("SIGTERM", async function shutDown(signal) {
      for (const worker of workers) await worker.stop();
      process.off(signal, shutDown);
      process.kill(process.pid, signal);
    });
    for (const worker of workers) worker.run();`;
  const child = node.spawn(t, "-e", script);
  for (const queue of queues) await node.client.call(queue);
  child.kill("SIGTERM");
  assert.equal(await child.exited, "SIGTERM");
});
