// `pkg.log`, and the report that goes with each outcome. The conformance suite has the scenarios common to all SDKs.

import assert from "node:assert/strict";
import { test } from "node:test";
import { format } from "node:util";
import { defineTask, PauseGroupError, PermanentError, RollBack, Worker } from "wharf";
import { batches, Lease } from "../dist/session/lease.js";
import { encodeRequest } from "../dist/transport/unary.js";
import { LogTail } from "../dist/worker/log-tail.js";
import { sharedNode } from "./support/fixtures.mjs";
import { runs } from "./support/runs.mjs";

const LOG_BYTES = 8_192;
const TIME = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z /gm;
const METHODS = ["debug", "info", "log", "warn", "error"];

const node = sharedNode();
const invoke = (logger, handler) => new Worker({ logger }).handler("q", handler).invoke({ queue: "q" });
const logEachLevel = (pkg) => METHODS.forEach((method) => pkg.log[method]("from %s", method));
const withoutTimes = ({ log }) => log.replaceAll(TIME, "");

/** A logger with these methods, which add to its `lines`. */
function recorder(methods = ["info", "warn", "error"]) {
  const logger = { lines: [] };
  for (const method of methods) {
    logger[method] = function (...values) {
      this.lines.push(`${method}: ${format(...values)}`);
    };
  }
  return logger;
}

async function start(t, handler) {
  const queue = await node.queue({ historyDetails: true });
  node.worker(t, (worker) => worker.handler(queue, handler));
  return node.client.submit(queue, undefined, { maxAttempts: 1 });
}

function tailOf(...messages) {
  const tail = new LogTail();
  for (const message of messages) tail.add("info", [message]);
  const { log, droppedLogBytes } = tail.captured();
  const total = messages.reduce((sum, text) => sum + Buffer.byteLength(`2027-01-05T02:41:10.123Z INFO ${text}\n`), 0);
  assert.equal(log.length + droppedLogBytes, total);
  assert.ok(log.length <= LOG_BYTES);
  return { log: new TextDecoder("utf-8", { fatal: true }).decode(log), bytes: log.length };
}

test("without a logger, each method writes to the same method of the console", async (t) => {
  const lines = [];
  for (const method of METHODS) t.mock.method(console, method, (...values) => lines.push([method, ...values]));
  await invoke(undefined, logEachLevel);
  assert.deepEqual(
    lines,
    METHODS.map((method) => [method, "from %s", method]),
  );
});

test("the worker's logger gets every line, even if it has no debug level", async () => {
  const [plain, full] = [recorder(), recorder(METHODS)];
  await invoke(plain, logEachLevel);
  await invoke(full, logEachLevel);
  const others = ["info: from info", "info: from log", "warn: from warn", "error: from error"];
  assert.deepEqual(plain.lines, ["info: from debug", ...others]);
  assert.deepEqual(full.lines, ["debug: from debug", ...others]);
});

test("the worker's logger gets the original arguments, so that it can mask their keys", async (t) => {
  const [info, user] = [t.mock.fn(), { password: "hunter2" }];
  await invoke({ ...recorder(), info }, (pkg) => pkg.log.info(user, "signed in"));
  assert.deepEqual(info.mock.calls[0].arguments, [user, "signed in"]);
});

test("a value that cannot be formatted does not fail the handler or hide the other values", async (t) => {
  const job = await start(t, ({ log: { info } }) => {
    info("%j", 1n);
    info("before", { [Symbol.for("nodejs.util.inspect.custom")]: () => assert.fail() }, 2);
  });
  await job.result();
  const [run] = await runs(node, job);
  assert.equal(withoutTimes(run), "INFO %j 1n\nINFO before [a value that cannot be formatted] 2\n");
});

test("middleware can replace the logger", async () => {
  const logger = recorder();
  const prefix = (pkg, next) => {
    const { log } = pkg;
    pkg.log = { ...log, info: (message) => log.info(pkg.id, message) };
    return next();
  };
  const worker = new Worker({ logger, middleware: [prefix] }).handler("q", (pkg) => pkg.log.info("hello"));
  await worker.invoke({ queue: "q", id: "a" });
  assert.deepEqual(logger.lines, ["info: a hello"]);
});

test("invoke passes on the lines of children, and invokeBatch those of a batch", async () => {
  const logger = recorder();
  const worker = new Worker({ logger })
    .handler("parents", (pkg) => pkg.call("child", "children"))
    .handler("children", (pkg) => pkg.log.info("child"))
    .batchHandler("rows", {}, ([pkg]) => pkg.log.info("batch"));
  await worker.invoke({ queue: "parents" });
  await worker.invokeBatch([{ queue: "rows" }]);
  assert.deepEqual(logger.lines, ["info: child", "info: batch"]);
});

test("the tail drops whole lines, and counts bytes", () => {
  const filling = "é".repeat(2_032) + "x"; // half of the limit, with the time and the level
  assert.equal(tailOf("first", filling, filling).bytes, LOG_BYTES);
  assert.equal(withoutTimes(tailOf(filling, `${filling}x`)), `INFO ${filling}x\n`);
  assert.equal(withoutTimes(tailOf("x".repeat(LOG_BYTES - 31), "last")), "INFO last\n");
});

test("a long message loses only its first lines", () => {
  const frame = `${"x".repeat(99)}\n`;
  const long = `failed\n${frame.repeat(160)}end`;
  assert.equal(tailOf("first", long).log, `${frame.repeat(81)}end\n`);
  assert.equal(withoutTimes(tailOf("first", long, "next")), `${frame.repeat(81)}end\nINFO next\n`);
});

test("a long stack keeps its first frames, its causes and what follows it", () => {
  const deep = (message, options) => {
    // Node.js itself collapses equal frames.
    const frames = Array.from({ length: 160 }, (_, n) => `\n    at ${message} (${"x".repeat(90)}${n}.js:1:1)`);
    const stack = `Error: ${message}${frames.join("")}`;
    return Object.assign(new Error(message, options), { stack });
  };
  const tail = new LogTail();
  tail.add("info", ["before"]);
  tail.add("error", ["failed", deep("outer", { cause: deep("inner") }), "twice"]);
  const lines = withoutTimes({ log: new TextDecoder().decode(tail.captured().log) }).split("\n");
  assert.deepEqual(
    lines.filter((line) => !line.endsWith(":1:1)")).map((line) => line.trim().replace(/\(.*\)/, "()")),
    [
      "INFO before",
      "ERROR failed Error: outer",
      "... 144 more",
      "at outer () {",
      "[cause]: Error: inner",
      "... 144 more",
      "} twice",
      "",
    ],
  );
});

test("a long line loses its middle, at character boundaries", () => {
  for (const character of ["x", "é", "€", "😀"]) {
    for (const padding of ["", "y", "yy", "yyy"]) {
      const within = (bytes) => character.repeat(Math.floor((bytes - padding.length) / Buffer.byteLength(character)));
      assert.equal(
        withoutTimes(tailOf("first", padding + character.repeat(10_000) + padding, "last")),
        `INFO first\nINFO ${padding}${within(2_048 - 30)}…${within(2_048 - 1)}${padding}\nINFO last\n`,
      );
    }
  }
});

test("logs count towards the size of a request", () => {
  const settlements = [
    { kind: "done", result: { data: "", contentType: "" } },
    { kind: "fail", failure: {} },
  ];
  for (const settlement of settlements) {
    const report = { durationMicros: 1, log: new Uint8Array(LOG_BYTES) };
    const lease = Object.assign(new Lease("q", "a", 1, 1, 1, 1), { settlement, report });
    const requests = [...batches(settlement.kind, Array(1_000).fill(lease))];
    const sizes = requests.map((request) => encodeRequest("WorkerService/Work", request).length);
    assert.ok(sizes.reduce((sum, size) => sum + size) > 1_000 * LOG_BYTES);
    assert.ok(Math.max(...sizes) < 300_000);
  }
});

test("a task's lines at INFO and above reach the history with their stacks, even if the worker's logger throws", async (t) => {
  const task = defineTask({ name: "logging", queue: await node.queue({ historyDetails: true }) });
  const error = new Error("broken");
  const handler = (_, pkg) => {
    logEachLevel(pkg);
    pkg.log.error("lone \ud800", { n: 1 }, error);
  };
  const refuse = (message) => assert.match(message, /^wharf: /);
  node.worker(t, (worker) => worker.task(task, handler), { logger: { info: refuse, warn: refuse, error: refuse } });
  const job = await task.submit(node.client);
  await job.result();
  const [run] = await runs(node, job);
  const levels = "INFO from info\nINFO from log\nWARN from warn\nERROR from error\n";
  assert.equal(withoutTimes(run), `${levels}ERROR lone \ufffd { n: 1 } ${format(error)}\n`);
  assert.equal(run.log.match(TIME).length, 5);
});

for (const [outcome, end] of Object.entries({
  "a large result": () => "x".repeat(300_000),
  "a rejected completion": (pkg) => pkg.addChild("missing"),
  "a sleep": (pkg) => pkg.sleep("nap", 3_600_000),
  "a rejected suspension": (pkg) => pkg.call("child", "missing"),
  continueAs: (pkg) => (pkg.payload.length > 0 ? pkg.waitSignal("never") : pkg.continueAs("again")),
  "the start of a rollback": () => Promise.reject(new RollBack("no stock")),
  "a pause": () => Promise.reject(new PauseGroupError(3_600_000)),
})) {
  test(`the report goes with ${outcome}`, async (t) => {
    let count = 0;
    const job = await start(t, (pkg) => {
      pkg.log.info("run", ++count);
      return end(pkg);
    });
    const [run] = await runs(node, job);
    assert.equal(withoutTimes(run), "INFO run 1\n");
    assert.ok(run.attempt.runDuration > 0);
  });
}

test("a timeout reports the lines so far, and later ones only reach the worker's logger", async (t) => {
  const queue = await node.queue({ historyDetails: true });
  const handler = (pkg) => {
    pkg.log.info("early");
    return new Promise((resolve) => pkg.signal.addEventListener("abort", () => resolve(pkg.log.info("late"))));
  };
  const { logs } = node.worker(t, (worker) => worker.handler(queue, { timeout: 1 }, handler));
  const [run] = await runs(node, await node.client.submit(queue, undefined, { maxAttempts: 1 }));
  assert.deepEqual([run.attempt.failure.code, withoutTimes(run)], ["TIMEOUT", "INFO early\n"]);
  assert.ok(logs.includes("late"));
});

test("the packages of a batch report its duration and no log", async (t) => {
  const queue = await node.queue({ historyDetails: true });
  const jobs = await node.client.submitMany([{ queue }, { queue }]);
  const handler = ([pkg]) => {
    pkg.log.info("inserting");
    return ["inserted", new PermanentError("duplicate")];
  };
  const { logs } = node.worker(t, (worker) => worker.batchHandler(queue, { size: 2, wait: Infinity }, handler));
  const [[completed], [failed]] = await Promise.all(jobs.map((job) => runs(node, job)));
  assert.ok(completed.attempt.runDuration > 0);
  assert.equal(failed.attempt.runDuration, completed.attempt.runDuration);
  assert.deepEqual([completed.logOmission, failed.logOmission], ["NOT_CAPTURED", "NOT_CAPTURED"]);
  assert.ok(logs.includes("inserting"));
});
