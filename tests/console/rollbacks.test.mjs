// Cancelling, purging and finding jobs that have undos. The tests share one node.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster } from "./support/cluster.mjs";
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
const chosen = () => tab.dialog.getByLabel("Undos").locator("option:checked").textContent();

/** Creates a queue with jobs that have each registered an undo, and whose leases `end` has ended. */
async function withUndos(queue, ids, end, settings) {
  await cluster.createQueue(queue, settings);
  await cluster.submit(queue, ids);
  for (const held of await cluster.lease(queue, ids.length)) {
    const records = [{ held, name: "refund", observation: { undo: true } }];
    await cluster.change("StepService/RecordSteps", { records });
    await end(held);
  }
}

async function openJob(queue, id) {
  await tab.go(`/queues/${queue}/packages/${id}`);
  await tab.see("Undo refund", tab.card("Timeline"));
}

test("cancelling a job rolls it back, unless its undos are skipped", async () => {
  await withUndos("trips", ["a", "b"], suspend);
  await openJob("trips", "a");
  await tab.button("Cancel package").click();
  assert.equal(await chosen(), "Roll back 1 job (cancel gracefully)");
  await tab.assertPresentable();
  await tab.confirm("Cancel package");
  assert.ok(await isRollingBack("trips", "a"));

  await openJob("trips", "b");
  await tab.button("Cancel package").click();
  await tab.dialog.getByLabel("Undos").selectOption("Skip the undos of 1 job (cancel at once)");
  await tab.confirm("Cancel package");
  assert.equal(await state("trips", "b"), "CANCELLED");
});

test("cancelling a selection rolls back its jobs, unless their undos are skipped", async () => {
  await withUndos("orders", ["a", "b", "c"], suspend);
  await cluster.submit("orders", ["plain"]);
  await tab.go("/queues/orders");
  await page.getByLabel("Select c", { exact: true }).check();
  await tab.button("Cancel selected").click();
  await tab.dialog.getByLabel("Undos").selectOption("Skip the undos of 1 job (cancel at once)");
  await tab.confirm("Cancel 1 package");
  assert.equal(await state("orders", "c"), "CANCELLED");

  await tab.see("3 matching packages");
  await tab.button("Cancel all").click();
  assert.equal(await chosen(), "Roll back 2 jobs (cancel gracefully)");
  await tab.fill({ Deadline: "soon" });
  await tab.reject("Cancel 3 packages", "Deadline: enter a duration");
  await tab.fill({ Deadline: "2h" });
  const sent = page.waitForRequest("**/ChangePackages");
  await tab.confirm("Cancel 3 packages");
  assert.equal((await sent).postDataJSON().deadline, "7200.000s");
  await tab.see("Requested the cancellation of 3 packages.");
  for (const id of ["a", "b"]) assert.ok(await isRollingBack("orders", id));
  assert.equal(await state("orders", "plain"), "CANCELLED");
});

test("a purge counts the undos that it skips, and a dead job is rolled back from its page", async () => {
  await cluster.createQueue("letters");
  for (const [queue, settings] of [["kept"], ["moved", { deadLetterQueue: "letters" }]]) {
    await withUndos(queue, ["a", "b"], die, settings);
    await tab.go(`/queues/${queue}?state=dead`);
    await tab.button("Purge all").click();
    await tab.see("This skips the undos of 2 jobs", tab.dialog);
    await openJob(queue, "a");
    await tab.button("Roll back").click();
    await tab.confirm("Roll back 1 package");
    const [{ id }] = await cluster.lease(queue);
    assert.ok(await isRollingBack(queue, id));
  }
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

test("before machine version 9, a selection is cancelled with a warning, and a dead job has no rollback", async () => {
  await withUndos("old", ["waiting", "dead"], (held) => (held.id === "dead" ? die : suspend)(held));
  await page.route("**/ChangePackages", (route) =>
    route.request().postDataJSON().action === "CANCEL_GRACEFULLY"
      ? route.fulfill({ status: 400, json: { reason: "VERSION_TOO_LOW", message: "finish the upgrade" } })
      : route.continue(),
  );
  await tab.go("/queues/old");
  await tab.button("Cancel all").click();
  await tab.see("This skips the undos of 1 job", tab.dialog);
  await tab.confirm("Cancel 1 package");
  assert.equal(await state("old", "waiting"), "CANCELLED");

  await openJob("old", "dead");
  await tab.button("Roll back").waitFor();
  await page.route("**/GetStatus", async (route) =>
    route.fulfill({ json: { ...(await (await route.fetch()).json()), machineVersion: 8 } }),
  );
  await tab.button("Roll back").waitFor({ state: "detached" });
});
