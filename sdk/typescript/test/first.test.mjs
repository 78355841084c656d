// `first` across deploys, and with branches that are still working. A later redelivery stands for new code.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { Worker } from "wharf";
import { sharedNode, until } from "./support/fixtures.mjs";

const node = sharedNode();
const invoke = (handler, options) => new Worker().handler("q", handler).invoke({ queue: "q" }, options);
const ignore = () => {};

async function ownWork() {
  for (let n = 0; n < 50; n++) await turn();
}

async function start(t, handler) {
  const queue = await node.queue();
  node.worker(t, (worker) => worker.handler(queue, handler));
  return node.client.submit(queue);
}

for (const [change, deployed] of Object.entries({
  "a step before its first": (pkg, old) => pkg.step("new", ownWork).then(old),
  "a step after its last": (pkg, old) => old().then(() => pkg.step("new", ownWork)),
  "a wait after its last": (pkg, old) => old().then(() => pkg.sleep("new", 100)),
})) {
  test(`the winner stays when it gets ${change}, and a rival that would win`, async () => {
    const winners = [];
    const handler = async (pkg) => {
      const old = () => pkg.step("a", turn).then(() => pkg.step("b", turn));
      const rival = () => pkg.waitSignal(pkg.redeliveries > 0 ? "early" : "never");
      const inner = () => pkg.first(rival, pkg.redeliveries > 0 ? () => deployed(pkg, old) : old);
      const [outer, [index]] = await pkg.first(inner, () => pkg.sleep("deadline", 5));
      winners.push([outer, index]);
      await pkg.sleep("deploy", 10);
    };
    const { steps } = await invoke(handler, { signals: { early: 1 } });
    assert.deepEqual(new Set(winners.map(String)), new Set(["0,1"]));
    assert.equal(steps.find(({ name }) => name === "new").status, "COMPLETED");
  });
}

test("a new branch that ends at once does not win a decided race", async () => {
  const handler = async (pkg) => {
    const old = () => pkg.step("fails", assert.fail).catch(() => pkg.step("a", () => "old"));
    const [, value] = await pkg.first(...(pkg.redeliveries > 1 ? [() => "new", old] : [old]));
    await pkg.sleep("deploy", 1);
    return value;
  };
  assert.equal((await invoke(handler)).result, "old");
});

test("the marks of a later race do not start the losers of an earlier one", async (t) => {
  const loser = t.mock.fn();
  await invoke(async (pkg) => {
    await pkg.first(ignore, () => pkg.step("loser", loser));
    await pkg.first(() => pkg.step("marked", ignore));
    await pkg.sleep("replay", 1);
  });
  assert.equal(loser.mock.callCount(), 0);
});

test("a branch that does its own work delays the suspension", async () => {
  const handler = (pkg) =>
    pkg.first(
      () => pkg.waitSignal("stop"),
      () => ownWork().then(() => pkg.step("query", () => "rows")),
    );
  assert.deepEqual((await invoke(handler)).result, [1, "rows"]);
});

test("a branch that awaits an earlier call does not delay the suspension", async () => {
  for (const wrap of [(call) => call(), async (call) => await call(), async (call) => call()]) {
    const handler = async (pkg) => {
      await pkg.step("before", ignore);
      const deadline = wrap(() => pkg.sleep("deadline", 1));
      const [index] = await pkg.first(
        () => pkg.waitSignal("never"),
        () => deadline,
      );
      return index;
    };
    assert.equal((await invoke(handler)).result, 1);
  }
});

for (const [method, wait] of Object.entries({
  signal: (pkg) => pkg.waitSignal("stop"),
  send: (pkg) => pkg.receive("next", "stop"),
})) {
  test(`a ${method} wins between steps that finish at once`, async (t) => {
    let last;
    const job = await start(t, async (pkg) => {
      const stop = async () => void (await node.client[method](pkg.queue, pkg.id, "stop"));
      const work = async () => {
        for (let n = 0; n < 40; n++) await pkg.step(`${n}`, () => ((last = n) === 2 ? stop() : n));
      };
      return [(await pkg.first(() => wait(pkg), work))[0], pkg.redeliveries];
    });
    assert.deepEqual(await job.result(), [0, 1]);
    assert.ok(last <= 4, `step ${last} has run`);
  });

  test(`a ${method} wins between steps whose records are also committed at once`, async () => {
    const ran = [];
    const handler = (pkg) => {
      const work = async () => {
        for (let n = 0; n < 40; n++) await pkg.step(`${n}`, () => ran.push(n));
      };
      return pkg.first(() => wait(pkg), work);
    };
    const { result } = await invoke(handler, { signals: { stop: "now" }, messages: { stop: ["now"] } });
    assert.deepEqual(result, [0, "now"]);
    assert.deepEqual(ran, [0, 1]);
  });
}

test("wake lets new code add a wait, and a decided race keeps its winner", async (t) => {
  let deployed = false;
  const job = await start(t, async (pkg) => {
    const work = async () => {
      await pkg.step("a", ignore);
      if (deployed) await pkg.sleep("new", 1);
    };
    const [winner] = await pkg.first(() => pkg.waitSignal("stop"), work);
    await pkg.waitSignal(deployed ? "stop" : "never", { name: `end-${deployed}` });
    return winner;
  });
  await until(async () => (await job.get()).suspended);
  await job.signal("stop");
  deployed = true;
  assert.deepEqual([await job.wake(), await job.result(), await job.wake()], [true, 1, false]);
});
