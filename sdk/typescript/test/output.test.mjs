// What a handler prints, and the context in which its failure is logged.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { mkdtempDisposableSync, readFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { LogTail } from "../dist/worker/log-tail.js";
import { sharedNode, until } from "./support/fixtures.mjs";
import { runs } from "./support/runs.mjs";

const IDS = ["a", "b", "c"];

const node = sharedNode();

/**
 * Runs one package for each of `IDS` in a process of its own. `print` is the source of a function that prints a line.
 * The handlers take turns, so that each prints between two lines of the others.
 */
async function printConcurrently(t, setup, print, settings = { historyDetails: true }) {
  const queue = await node.queue(settings);
  const jobs = await node.client.submitMany(IDS.map((id) => ({ queue, id })));
  await node.client.sealQueue(queue);
  const script = `
    const { jobLogStream, Worker } = require("wharf");
    ${setup};
    const print = ${print};
    const rounds = [0, 1].map(() => ({ count: 0, ...Promise.withResolvers() }));
    const meet = (round) => (++round.count === ${IDS.length} && round.resolve(), round.promise);
    rounds[0].promise.then(() => print("outside"));
    new Worker({ concurrency: ${IDS.length} }).handler("${queue}", async (pkg) => {
      print(pkg.id + 1, pkg);
      await meet(rounds[0]);
      await pkg.step("step", () => print(pkg.id + 2, pkg));
      await meet(rounds[1]);
      await new Promise((resolve) => setImmediate(() => resolve(print(pkg.id + 3, pkg))));
    }).run();`;
  const child = node.spawn(t, "-e", script);
  assert.equal(await child.exited, 0, child.logs);
  return { child, jobs };
}

async function assertLogs(jobs, line) {
  for (const job of jobs) {
    const [{ log }] = await runs(node, job);
    assert.equal(log.replaceAll(/^\S+Z /gm, ""), [1, 2, 3].map((n) => `${line(job.id + n)}\n`).join(""));
  }
}

const allLines = (line) => [...IDS.flatMap((id) => [1, 2, 3].map((n) => id + n)), "outside"].map(line).sort();
const plain = (text) => text;
const PINO = `const pino = require("pino"), options = { base: null, timestamp: false, redact: ["card"] }`;
const pinoLine = (text) => `{"level":30,"card":"[Redacted]","msg":"${text}"}`;
const PINO_PRINT = `(text) => (log.debug("hidden"), log.info({ card: 4242 }, text))`;

for (const [name, [setup, print, line = plain]] of Object.entries({
  console: ["", "(text) => console.log(text)"],
  "bytes and parts of lines": [
    "",
    `(text) => (process.stdout.write(new TextEncoder().encode(text)), process.stdout.write("0a", "hex"))`,
  ],
  "a standard error that is redirected to standard output": [
    "process.stderr.write = (text) => process.stdout.write(text)",
    "(text) => console.error(text)",
  ],
  "pino on standard output": [`${PINO}, log = pino(options, process.stdout)`, PINO_PRINT, pinoLine],
  "pino on a descriptor and the job's stream": [
    `${PINO}, log = pino(options, pino.multistream([pino.destination(1), jobLogStream()]))`,
    PINO_PRINT,
    pinoLine,
  ],
  "bound callbacks that other jobs call": [
    `const { AsyncResource } = require("node:async_hooks"), waiting = [];
    const flush = () => waiting.splice(0).forEach((callback) => callback())`,
    "(text) => (waiting.push(AsyncResource.bind(() => console.log(text))), queueMicrotask(flush))",
  ],
})) {
  test(`concurrent jobs have exactly their own lines with ${name}`, async (t) => {
    const { child, jobs } = await printConcurrently(t, setup, print);
    assert.deepEqual(child.events.toSorted(), allLines(line));
    await assertLogs(jobs, line);
  });
}

test("standard error is captured, and stays on standard error", async (t) => {
  const { child, jobs } = await printConcurrently(t, "", "(text) => console.error(text)");
  assert.deepEqual([child.events, child.logs.trim().split("\n").sort()], [[], allLines(plain)]);
  await assertLogs(jobs, plain);
});

// With a `File` transport, winston would hold the lines back and write them from an I/O callback.
test("winston's Stream transports lose no line of a burst", async (t) => {
  const directory = mkdtempDisposableSync(join(tmpdir(), "wharf-winston-"));
  t.after(() => directory.remove());
  const filename = join(directory.path, "app.log");
  const setup = `
    const { createLogger, format, transports } = require("winston");
    const log = createLogger({
      format: format.printf(({ message }) => message),
      transports: [
        new transports.Stream({ stream: require("node:fs").createWriteStream(${JSON.stringify(filename)}) }),
        new transports.Stream({ stream: jobLogStream(), level: "warn" }),
      ],
    })`;
  const print = `(text) => { for (let n = 0; n < 600; n++) log.info("x".repeat(200)); log.warn(text); }`;
  await assertLogs((await printConcurrently(t, setup, print)).jobs, plain);
  assert.deepEqual(readFileSync(filename, "utf8").match(/^[^x\n]+$/gm).sort(), allLines(plain));
});

test("a line of pkg.log is printed once and kept once", async (t) => {
  const { child, jobs } = await printConcurrently(t, "", "(text, pkg) => (pkg?.log ?? console).info(text)");
  assert.deepEqual(child.events.toSorted(), allLines(plain));
  await assertLogs(jobs, (text) => `INFO ${text}`);
});

test("the streams stay as they are on a queue without details", async (t) => {
  const print = `() => console.log([process.stdout, process.stderr].some((stream) => Object.hasOwn(stream, "write")))`;
  const { child } = await printConcurrently(t, "", print, {});
  assert.deepEqual(new Set(child.events), new Set(["false"]));
});

test("a job's log has nothing from a worker that its handler runs", async (t) => {
  const [outer, inner] = [await node.queue({ historyDetails: true }), await node.queue({ maxAttempts: 1 })];
  const [job] = await node.client.submitMany([{ queue: outer }, { queue: inner }]);
  for (const queue of [outer, inner]) await node.client.sealQueue(queue);
  const script = `
    const { Worker } = require("wharf");
    new Worker().handler("${outer}", async () => {
      await new Worker().handler("${inner}", () => { console.log("inner"); throw new Error("failed"); }).run();
      console.log("outer");
    }).run();`;
  const child = node.spawn(t, "-e", script);
  assert.deepEqual([await child.exited, child.events], [0, ["inner", "outer"]]);
  assert.equal((await runs(node, job))[0].log, "outer\n");
});

test("output without a line break is limited too", () => {
  const tail = new LogTail();
  for (const part of ["ERROR ", ...Array(100).fill("€".repeat(100)), " end"]) tail.write(Buffer.from(part));
  const { log, droppedLogBytes } = tail.captured();
  assert.match(Buffer.from(log).toString(), /^ERROR €{680}…€{680,2000} end$/);
  assert.equal(log.length + droppedLogBytes, 30_010);
});

const storage = new AsyncLocalStorage();
const scope = (name) => (_, next) => storage.run(name, next);
const fail = async () => {
  await null;
  throw new Error("broken");
};
const untilAborted = (pkg) => new Promise((resolve) => pkg.signal.addEventListener("abort", resolve));
const later = async (_, next) => (await null, next());

for (const [name, { expected = "inner", middleware, options = {}, handler = fail, batch }] of Object.entries({
  "a handler within middleware": { middleware: [scope("outer"), later, scope("inner")] },
  "a middleware": { middleware: [scope("outer"), fail, scope("inner")], expected: "outer" },
  "a handler that enters a context": { handler: () => (storage.enterWith("inner"), fail()) },
  "a step": { middleware: [scope("inner")], handler: (pkg) => pkg.step("step", fail) },
  "a timeout": { middleware: [scope("inner")], options: { timeout: 1 }, handler: untilAborted },
  "a batch": { batch: true, options: { size: 1, middleware: [scope("inner")] } },
  "a package of a batch": { batch: true, options: { size: 1, middleware: [scope("inner")] }, handler: () => [fail()] },
})) {
  test(`the failure of ${name} is logged once, in its async context`, async (t) => {
    const [queue, contexts] = [await node.queue({ maxAttempts: 1 }), []];
    const log = (message) => message.includes(" failed") && contexts.push(storage.getStore());
    const register = (worker) => worker[batch ? "batchHandler" : "handler"](queue, options, handler);
    const { worker } = node.worker(t, register, { middleware, logger: { info: log, warn: log, error: log } });
    await node.client.submit(queue);
    await until(() => contexts.length > 0);
    await worker.stop();
    assert.deepEqual(contexts, [expected]);
  });
}
