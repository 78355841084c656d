// Undos and rollbacks, without a server.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { Cancelled, defineTask, RollBack, Worker } from "wharf";
import { Rollback } from "../dist/steps/rollback.js";
import { gate } from "./support/fixtures.mjs";

const invoke = (handler, options) => new Worker().handler("q", handler).invoke({ queue: "q" }, options);
const undone = async (handler, options) => (await invoke(handler, options)).rolledBack.undone;
const ignore = () => {};
const giveUp = (cause) => Promise.reject(new RollBack("cannot ship", { cause }));

async function book(pkg, name) {
  await pkg.step(name, turn);
  pkg.undo(`un${name}`, ignore);
}

test("RollBack runs the undos of a task newest first, and drops its children", async () => {
  const [order, ran] = [defineTask({ name: "order" }), []];
  const worker = new Worker().task(order, async (_, pkg) => {
    pkg.addChild("mail");
    for (const name of ["charge", "reserve"]) {
      const value = await pkg.step(name, () => ran.push(name));
      pkg.undo(`un${name}`, () => ran.push(value));
    }
    await pkg.call("ship", "shipping").catch(giveUp);
  });
  const { rolledBack, children } = await worker.invoke(order.package(), { calls: { ship: new Error("no") } });
  assert.deepEqual(rolledBack, { cause: "cannot ship", undone: ["unreserve", "uncharge"] });
  assert.deepEqual([ran, children], [["charge", "reserve", 2, 1], []]);
});

test("the result of an undo is discarded", async () => {
  const circular = {};
  circular.request = circular;
  for (const value of [circular, new Response("ok"), Buffer.alloc(3 << 20)]) {
    assert.deepEqual(await undone((pkg) => (pkg.undo("refund", async () => value), giveUp())), ["refund"]);
  }
});

test("no other ending runs an undo", async (t) => {
  const refund = t.mock.fn();
  const run = (end) => invoke((pkg) => (pkg.undo("refund", refund), end(pkg)));
  assert.deepEqual((await run(ignore)).steps, []);
  assert.deepEqual((await run((pkg) => pkg.continueAs())).steps, []);
  assert.equal((await run((pkg) => pkg.snooze(1))).steps[0].undo, true);
  await assert.rejects(run(() => assert.fail("bug")), /bug/);
  assert.equal((await run((pkg) => pkg.sleep("wrapped suspension", 1).catch(giveUp))).rolledBack, undefined);
  assert.equal(refund.mock.callCount(), 0);
});

test("however the replay ends, the undos run and nothing else does", async () => {
  for (const end of [
    () => "result",
    () => assert.fail("broken"),
    (pkg) => pkg.snooze(1),
    (pkg) => pkg.continueAs(),
    (pkg) => pkg.step("forward", assert.fail),
    (pkg) => pkg.waitSignal("unread").then(() => pkg.undo("too far", ignore)),
    (pkg) => pkg.receive("next", "unread").then(() => pkg.undo("too far", ignore)),
    async (pkg) => {
      for (;;) await pkg.step("again", assert.fail).catch(ignore);
    },
  ]) {
    const handler = (pkg) => book(pkg, "a").then(() => (pkg.redeliveries === 0 ? giveUp() : end(pkg)));
    const { rolledBack, steps } = await invoke(handler, { signals: { unread: 1 }, messages: { unread: [1] } });
    assert.deepEqual(rolledBack.undone, ["una"], String(end));
    assert.deepEqual(steps.map(({ name }) => name).sort(), ["", "a", "una", "unread", "unread"], String(end));
  }
});

test("the replay passes a signal that had arrived before its wait", async () => {
  const handler = (pkg) => pkg.waitSignal("early").then(() => book(pkg, "a")).then(giveUp);
  assert.deepEqual(await undone(handler, { signals: { early: 1 } }), ["una"]);
});

test("a function that is running at RollBack finishes, and is undone", async () => {
  const thrown = gate();
  const handler = (pkg) => {
    const slow = pkg.step("slow", () => thrown.opened.then(turn)).then(() => pkg.undo("unslow", ignore));
    return Promise.all([slow, book(pkg, "a").then(() => (thrown.open(), giveUp()))]);
  };
  assert.deepEqual(await undone(handler), ["unslow", "una"]);
});

test("the replay waits for a branch that does its own work before a stored undo", async (t) => {
  const { patienceMs } = Rollback;
  Rollback.patienceMs = 3_600_000;
  t.after(() => (Rollback.patienceMs = patienceMs));
  const handler = (pkg) => {
    const late = async () => {
      if (pkg.redeliveries > 0) for (let n = 0; n < 50; n++) await turn();
      await book(pkg, "a");
    };
    return Promise.all([late(), pkg.waitSignal("never")]);
  };
  assert.deepEqual(await undone(handler, { cancelAt: "never" }), ["una"]);
});

test("an undo that is no longer reached stops the rollback", async (t) => {
  const [refund, { patienceMs }] = [t.mock.fn(), Rollback];
  Rollback.patienceMs = 0;
  t.after(() => (Rollback.patienceMs = patienceMs));
  const handler = (pkg) => {
    pkg.undo("refund", refund);
    if (pkg.redeliveries === 0) pkg.undo("removed", ignore);
    return giveUp();
  };
  await assert.rejects(invoke(handler), { code: "UNDO_MISSING", message: /`removed`.*step that was added/ });
  assert.equal(refund.mock.callCount(), 0);
});

test("a failed undo stops the older ones, unless it has its own attempts", async () => {
  const ran = [];
  const handler = (policy) => (pkg) => {
    pkg.undo("older", () => ran.push("older"));
    (policy ? pkg.retrying(policy) : pkg).undo("flaky", () => assert.ok(ran.push("flaky") > 3, "down"));
    return giveUp();
  };
  await assert.rejects(invoke(handler()), /down/);
  assert.deepEqual(await undone(handler({ maxAttempts: 3 })), ["flaky", "older"]);
  assert.deepEqual(ran, ["flaky", "flaky", "flaky", "flaky", "older"]);
});

test("a cancellation starts the rollback despite a caught error, and no clean-up step runs", async () => {
  const handler = async (pkg) => {
    await book(pkg, "a");
    await pkg.step("optional", assert.fail).catch(ignore);
    await pkg.call("ship", "shipping").catch(() => pkg.step("clean-up", assert.fail));
  };
  const { rolledBack, steps } = await invoke(handler, { cancelAt: "ship" });
  assert.deepEqual([rolledBack.undone, steps.some(({ name }) => name === "clean-up")], [["una"], false]);
});

test("an undo that is registered after Cancelled starts the rollback", async () => {
  for (const next of [ignore, (pkg) => pkg.snooze(1), (pkg) => pkg.step("forward", assert.fail)]) {
    const handler = (pkg) =>
      pkg.sleep("nap", 1).catch((error) => {
        assert.ok(error instanceof Cancelled);
        pkg.undo("late", ignore);
        return next(pkg);
      });
    assert.deepEqual(await undone(handler, { cancelAt: "nap" }), ["late"], String(next));
  }
});

test("an undo follows the rules for the names and the nesting of steps", async () => {
  for (const [mistake, message] of [
    [(pkg) => book(pkg, "a").then(() => pkg.undo("a", ignore)), /`a` is used twice/],
    [(pkg) => book(pkg, "a").then(() => pkg.step("una", ignore)), /`una` is used twice/],
    [(pkg) => pkg.step("a", () => pkg.undo("b", ignore)), /`b` is inside step `a`/],
    [(pkg) => pkg.undo("a", () => pkg.step("b", ignore)), /`b` is inside step `a`/],
    [(pkg) => pkg.undo("a"), /needs a function/],
    [(pkg) => (pkg.redeliveries > 0 ? pkg.step("a", ignore) : pkg.undo("a", ignore)), /recorded as an undo/],
  ]) {
    await assert.rejects(invoke(async (pkg) => (await mistake(pkg), giveUp())), message);
  }
});

test("a child that rolls back fails its call", async () => {
  const worker = new Worker().handler("child", giveUp).handler("q", (pkg) => pkg.call("c", "child"));
  await assert.rejects(worker.invoke({ queue: "q" }), { code: "CHILD_FAILED", childCode: "ROLLED_BACK" });
});

test("invoke replays the handler after a handled failure", async () => {
  class SoldOut extends Error {}
  const handler = (options) => (pkg) =>
    pkg
      .step("reserve", () => Promise.reject(new SoldOut("no rooms")), options)
      .catch((error) => (error instanceof SoldOut ? pkg.step("apologize", () => "sorry") : Promise.reject(error)));
  await assert.rejects(invoke(handler()), /no rooms/);
  assert.equal((await invoke(handler({ errors: [SoldOut] }))).result, "sorry");
});

test("invoke cancels during a function, a given step or a wait whose signal is given", async () => {
  const handler = async (pkg) => {
    for (const name of ["a", "b"]) await book(pkg, name);
    await pkg.waitSignal("go");
    await book(pkg, "c");
  };
  for (const steps of [{}, { a: 1, b: 2, c: 3 }]) {
    const run = (cancelAt) => undone(handler, { steps, signals: { go: 1 }, cancelAt });
    assert.deepEqual([await run("a"), await run("b")], [["una"], ["unb", "una"]]);
  }
  assert.deepEqual(await undone(handler, { signals: { go: 1 }, cancelAt: "go" }), ["unb", "una"]);
});

test("without an undo, a cancellation during a function interrupts the next step", async () => {
  const handler = async (pkg) => {
    await pkg.step("a", ignore);
    return pkg.step("b", assert.fail).catch((error) => pkg.step("tidy", () => error.name));
  };
  assert.equal((await invoke(handler, { cancelAt: "a" })).result, "Cancelled");
  assert.equal((await invoke(handler, { cancelAt: "a", steps: { a: 1, b: 2, tidy: 3 } })).result, 3);
});

test("invoke rejects a cancellation that never arrives", async () => {
  for (const end of [ignore, giveUp, (pkg) => pkg.snooze(1)]) {
    const handler = (pkg) => book(pkg, "charge").then(() => end(pkg));
    await assert.rejects(invoke(handler, { cancelAt: "chrage" }), /`chrage`, which was never reached.*`charge`/);
  }
});

test("undos do not count as steps", async () => {
  const handler = (pkg) => {
    for (let n = 0; n < 2100; n++) pkg.undo(`release/${n}`, ignore);
    return pkg.step("check", ignore).then(giveUp);
  };
  assert.equal((await undone(handler)).length, 2100);
});
