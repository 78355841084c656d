// The logs of concurrent jobs that share a connection or a timer.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { sharedNode } from "./support/fixtures.mjs";
import { runs } from "./support/runs.mjs";

const IDS = ["a", "b", "c", "d"];
const SUFFIXES = ["", " stream", " nextTick", " queueMicrotask", " setImmediate", " setTimeout", " await"];

const node = sharedNode();

const lines = (text) => SUFFIXES.map((suffix) => text + suffix);

/** `kept` lists the places whose output each job's log has. The process prints the output of all places. */
async function assertLogs(t, driver, kept) {
  const queue = await node.queue({ historyDetails: true });
  const jobs = await node.client.submitMany(IDS.map((id) => ({ queue, id })));
  await node.client.sealQueue(queue);
  const child = node.spawn(t, fileURLToPath(new URL("support/sharing.mjs", import.meta.url)), queue, driver);
  assert.equal(await child.exited, 0, child.logs);
  for (const job of jobs) {
    const [{ log }] = await runs(node, job);
    const expected = [`INFO ${job.id} log`, ...kept.flatMap((place) => lines(`${job.id} ${place}`)), ""];
    assert.deepEqual(log.replace(/^\S+Z /m, "").split("\n"), expected);
  }
  const written = IDS.flatMap((id) => [`${id} log`, ...lines(`${id} callback`), ...lines(`${id} handler`)]);
  assert.deepEqual(child.events.toSorted(), written.filter((line) => !line.endsWith("stream")).sort());
}

for (const [driver, name] of Object.entries({
  socket: "a socket",
  tls: "a TLS socket",
  connecting: "a socket that is still connecting",
  agent: "a keep-alive HTTP agent",
  interval: "an interval",
  port: "a message port",
  file: "a file stream",
})) {
  test(`no job gets what the callbacks of ${name} print`, (t) => assertLogs(t, driver, ["handler"]));
}

for (const [driver, name] of Object.entries({
  pool: "after it has awaited a pool",
  tracked: "after it has awaited a pool, while another async hook tracks promises",
  nested: "after a callback of Node.js has run inside its own code",
  bound: "in a socket's callback that it has bound to its context",
})) {
  test(`a job gets what it prints ${name}`, (t) => assertLogs(t, driver, ["callback", "handler"]));
}
