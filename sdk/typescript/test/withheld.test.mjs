// A failed step rejects once the concurrent steps have finished.

import assert from "node:assert/strict";
import { beforeEach, test } from "node:test";
import { setImmediate as turn } from "node:timers/promises";
import { Worker } from "wharf";
import { Withheld } from "../dist/steps/withheld.js";
import { gate } from "./support/fixtures.mjs";

const invoke = (handler, options) => new Worker().handler("q", handler).invoke({ queue: "q" }, options);
const fail = (pkg, name = "reserve") => pkg.step(name, () => Promise.reject(new Error(name)));

async function slowly() {
  for (let n = 0; n < 50; n++) await turn();
}

beforeEach(() => void (Withheld.limitMs = 3_600_000));

test("a catch block sees the effects of the other branches, in every run", async () => {
  for (const failing of [fail, (pkg) => pkg.first(() => fail(pkg))]) {
    const runs = [];
    const handler = async (pkg) => {
      const done = [];
      const pay = async () => {
        await pkg.step("authorize", slowly);
        await pkg.waitSignal("early");
        await pkg.step("charge", slowly);
        done.push("charge");
      };
      await Promise.all([failing(pkg), pay()]).catch(() => runs.push([...done]));
      await pkg.sleep("replay", 1);
    };
    await invoke(handler, { signals: { early: 1 } });
    assert.deepEqual(runs, [["charge"], ["charge"]]);
  }
});

test("a compensation makes all failures of its join final", async () => {
  const { result, steps } = await invoke(async (pkg) => {
    try {
      await Promise.all([pkg.step("charge", () => slowly().then(assert.fail)), fail(pkg)]);
    } catch (error) {
      return await pkg.step("refund", () => error.message);
    }
  });
  assert.deepEqual([result, steps.map(({ status }) => status)], ["reserve", ["FAILED", "FAILED", "COMPLETED"]]);
});

test("neither a rival in first nor a loser delays a failure", async () => {
  const caught = gate();
  const { result } = await invoke(async (pkg) => {
    const branches = [() => pkg.first(() => pkg.step("slow", () => caught.opened)), () => pkg.first(() => fail(pkg))];
    const errors = [await pkg.first(...branches).catch(String), await fail(pkg, "next").catch(String)];
    caught.open();
    return errors;
  });
  assert.deepEqual(result, ["Error: reserve", "Error: next"]);
});

test("a function that awaits the rejection gets it at the limit", async () => {
  Withheld.limitMs = 1;
  const { result } = await invoke((pkg) => {
    const reserved = fail(pkg);
    return pkg.step("report", () => reserved.catch(String));
  });
  assert.equal(result, "Error: reserve");
});

test("a failure that is withheld when the handler ends is still recorded", async () => {
  const { steps } = await invoke((pkg) => Promise.race([fail(pkg), pkg.step("slow", slowly)]));
  assert.deepEqual(
    steps.map(({ name, status }) => `${name} ${status}`),
    ["slow COMPLETED", "reserve PENDING"],
  );
});
