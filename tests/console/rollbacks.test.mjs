// Cancelling, purging and finding jobs that have undos. The tests share one node.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, until } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

let cluster, browser, tab, page;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(1), launchChromium()]);
  tab = await Tab.open(browser, cluster.url);
  page = tab.page;
});
afterEach(async () => {
  await page.unrouteAll({ behavior: "ignoreErrors" });
  tab.assertNoProblems();
});
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

const suspend = (held) =>
  cluster.change("StepService/SuspendPackage", { held, waits: [{ name: "nap", sleep: "3600s" }], wakeOnAny: true });
const die = (held) => cluster.change("WorkerService/FailPackage", { failed: { ...held, permanent: true } });
const steps = async (queue, id) => (await cluster.call("StepService/ListSteps", { queue, id })).steps;
const isRollingBack = async (queue, id) => (await steps(queue, id)).some(({ type }) => type === "ROLLBACK");
const state = async (queue, id) => (await cluster.package(queue, id)).state;
const byForce = (verb) => tab.button(`${verb} by force…`, tab.dialog).click();

/** Creates a queue with jobs that have each registered an undo, and whose leases `end` has ended. */
async function withUndos(queue, ids, end, settings) {
  await cluster.createQueue(queue, settings);
  await cluster.submit(queue, ids);
  await registerUndos(queue, ids.length, end);
}

async function registerUndos(queue, count, end) {
  for (const held of await cluster.lease(queue, count)) {
    const records = [{ held, name: "refund", observation: { undo: true } }];
    await cluster.change("StepService/RecordSteps", { records });
    await end(held);
  }
}

/** Creates a queue with parents that have no undo. Each waits for a child with one, in the queue `QUEUE-children`. */
async function withChildren(queue, ids) {
  const children = `${queue}-children`;
  await Promise.all([queue, children].map((name) => cluster.createQueue(name)));
  await cluster.submit(queue, ids);
  for (const held of await cluster.lease(queue, ids.length)) {
    const waits = [{ name: "pay", child: { queue: children, id: held.id } }];
    await cluster.change("StepService/SuspendPackage", { held, waits, wakeOnAny: true });
  }
  await registerUndos(children, ids.length, suspend);
}

async function openJob(queue, id, step = "Undo refund") {
  await tab.go(`/queues/${queue}/packages/${id}`);
  await tab.see(step, tab.card("Timeline"));
}

test("cancelling a job rolls it back, unless that is forced", async () => {
  await withUndos("trips", ["a", "b"], suspend);
  await openJob("trips", "a");
  await tab.button("Cancel package").click();
  await tab.see("This runs 1 undo of 1 job", tab.dialog);
  await tab.assertPresentable();
  await tab.confirm("Cancel package");
  await tab.see("Requested the cancellation.");
  assert.ok(await isRollingBack("trips", "a"));

  await openJob("trips", "b");
  await tab.button("Cancel package").click();
  await byForce("Cancel");
  await tab.see("This skips 1 undo of 1 job", tab.dialog);
  await tab.confirm("Cancel 1 package by force");
  assert.equal(await state("trips", "b"), "CANCELLED");
});

test("cancelling a selection rolls back its jobs, unless that is forced", async () => {
  await withUndos("orders", ["a", "b", "c"], suspend);
  await cluster.submit("orders", ["plain"]);
  await tab.go("/queues/orders");
  await page.getByLabel("Select c", { exact: true }).check();
  await tab.button("Cancel selected").click();
  await byForce("Cancel");
  await tab.confirm("Cancel 1 package by force");
  assert.equal(await state("orders", "c"), "CANCELLED");

  await tab.see("3 matching packages");
  await tab.button("Cancel all").click();
  await tab.see("This runs 2 undos of 2 jobs", tab.dialog);
  await tab.confirm("Cancel 3 packages");
  for (const id of ["a", "b"]) assert.ok(await isRollingBack("orders", id));
  assert.equal(await state("orders", "plain"), "CANCELLED");
});

test("a parent without undos rolls back its child, whether it waits or is dead", async () => {
  await withChildren("parents", ["waiting", "dead"]);
  await openJob("parents", "waiting", "pay");
  await tab.button("Cancel package").click();
  await tab.see("This runs 1 undo of 1 job", tab.dialog);
  await tab.confirm("Cancel package");
  await until(() => isRollingBack("parents-children", "waiting"));

  const filter = { queue: "parents", ids: ["dead"] };
  await cluster.change("SelectionService/ChangePackages", { filter, action: "WAKE" });
  await cluster.fail("parents", ["broken"]);
  await openJob("parents", "dead", "pay");
  await tab.button("Roll back").click();
  await tab.confirm("Roll back 1 package");
  await until(() => isRollingBack("parents-children", "dead"));
});

test("a purge spares the jobs with undos, unless it is forced", async () => {
  await withUndos("spared", ["a", "b"], die);
  await cluster.submit("spared", ["plain"]);
  await cluster.fail("spared", ["broken"]);
  await tab.go("/queues/spared?state=dead");
  await tab.button("Purge all").click();
  await tab.see("This spares 2 jobs with 2 pending undos", tab.dialog);
  await tab.confirm("Purge 1 package");
  await tab.see("Purged 1 package. Spared 2 jobs with pending undos.");

  await tab.see("2 matching packages");
  await tab.button("Purge all").click();
  await byForce("Purge");
  await tab.see("This skips 2 undos of 2 jobs", tab.dialog);
  await tab.confirm("Purge 2 packages by force");
  await tab.see("No dead packages");
});

test("dead jobs are rolled back from their page, from a list and from the failures", async () => {
  await cluster.createQueue("letters");
  for (const [queue, settings] of [["kept"], ["moved", { deadLetterQueue: "letters" }]]) {
    await withUndos(queue, ["a", "b", "c"], die, settings);
    await openJob(queue, "a");
    await tab.button("Roll back").click();
    await tab.confirm("Roll back 1 package");

    await tab.go(`/queues/${queue}?state=dead`);
    await page.getByLabel(/^Select b/).check();
    await tab.button("Roll back selected").click();
    await tab.confirm("Roll back 1 package");

    await tab.go(`/failures?queue=${queue}`);
    await tab.button("Roll back all dead").click();
    await tab.see("This runs 1 undo of 1 job", tab.dialog);
    await tab.confirm("Roll back 1 package");
    const { packages: returned } = await cluster.call("PackageService/ListPackages", {
      queue,
      states: ["READY", "SCHEDULED"],
    });
    assert.deepEqual(await Promise.all(returned.map(({ id }) => isRollingBack(queue, id))), [true, true, true]);
  }
});

test("rolling back all packages of a list leaves the unfinished ones alone", async () => {
  await withUndos("mixed", ["waiting", "dead"], (held) => (held.id === "dead" ? die : suspend)(held));
  await tab.go("/queues/mixed?state=all");
  await tab.button("Roll back all").click();
  await tab.confirm("Roll back 1 package");
  assert.deepEqual([await isRollingBack("mixed", "dead"), await isRollingBack("mixed", "waiting")], [true, false]);
});

test("a tab lists the jobs whose rollback has failed, and retries them", async () => {
  await cluster.createQueue("failed-letters");
  for (const [queue, settings] of [["failed"], ["failed-moved", { deadLetterQueue: "failed-letters" }]]) {
    await withUndos(queue, ["stuck", "other"], (held) => (held.id === "stuck" ? suspend : die)(held), settings);
    await cluster.change("WorkflowService/RequestCancellation", { queue, id: "stuck" });
    await cluster.fail(queue, ["the refund was refused"]);
    await tab.go(`/queues/${queue}`);
    await tab.link("Failed rollback").click();
    await tab.see("1 matching package");
    await tab.see("the refund was refused", tab.row("Packages", "stuck"));
    await tab.assertFits();
    await tab.button("Retry all").click();
    await tab.confirm("Retry 1 package");
    await tab.see("No failed-rollback packages");
  }
});
