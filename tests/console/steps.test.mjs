// Messages, step attempts, graceful cancellation and repair. The tests share one node and run in order.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, base64 } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

const MARKUP = '<img src=x onerror="alert()">';
const NAP = { name: "nap", sleep: "3600s" };

let cluster, browser, tab, page;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(1), launchChromium()]);
  tab = await Tab.open(browser, cluster.url);
  page = tab.page;
});
afterEach(async () => {
  assert.equal(await page.locator("main img").count(), 0);
  tab.assertNoProblems();
});
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

const entry = (hasText) => tab.card("Timeline").getByRole("listitem").filter({ hasText });
const record = (held, step) => cluster.change("StepService/RecordSteps", { records: [{ held, ...step }] });
const suspend = (held, ...waits) => cluster.change("StepService/SuspendPackage", { held, waits, wakeOnAny: true });

/** Leases the package `job` of a new queue. */
async function start(queue, settings) {
  await cluster.createQueue(queue, settings);
  await cluster.submit(queue, [{ id: "job", payload: base64("first turn") }]);
  return (await cluster.lease(queue))[0];
}

async function dieAfterSteps(queue, settings) {
  const held = await start(queue, settings);
  for (const name of ["charge", MARKUP, "ship"]) await record(held, { name, status: "COMPLETED" });
  await cluster.change("WorkerService/FailPackage", { failed: { ...held, permanent: true } });
}

test("a message is sent once, and is unread until a step receives it", async () => {
  await suspend(await start("carts"), { name: "next", message: MARKUP, timeout: "3600s" });
  await tab.go("/queues/carts/packages/job");
  await tab.see(`For the message ${MARKUP}`, entry("Receive next"));
  await tab.see("Times out in", entry("Receive next"));
  for (const Value of ["apple", "pear"]) {
    await tab.button("Send message").click();
    await tab.fill({ Value });
    await page.route("**/SendMessage", (route) => route.fetch().then(() => route.abort()), { times: 1 });
    await tab.reject("Send", "may still have been applied");
    await tab.confirm("Send");
    await tab.see("Unread", entry(Value));
  }
  assert.equal(await entry("Unread").count(), 2);

  const [held] = await cluster.lease("carts");
  await record(held, { name: "next", order: 1, observation: { message: MARKUP } });
  await tab.see("apple", entry("Receive next"));
  assert.equal(await entry("Unread").count(), 1);
  await tab.see("first turn", tab.card("Payload"));
  await cluster.change("WorkflowService/ContinuePackage", { held, payload: base64("second turn") });
  await tab.see("second turn", tab.card("Payload"));
});

test("a step shows its attempts, and its backoff and a sleep can be ended", async () => {
  const held = await start("payments");
  await record(held, { name: "charge", status: "PENDING", error: MARKUP, attempts: 2, backoff: "3600s" });
  await suspend(held, { name: "charge", resume: true }, NAP);
  await tab.go("/queues/payments/packages/job");
  for (const text of ["2 failed attempts", "Runs again in", MARKUP]) await tab.see(text, entry("Step charge"));
  await tab.assertPresentable();
  for (const action of ["End backoff", "End sleep"]) {
    await tab.button(action).click();
    await tab.confirm(action);
    await tab.button(action).waitFor({ state: "detached" });
  }
  await tab.see("Done", entry("Sleep nap"));
});

test("a graceful cancellation shows its reason and deadline", async () => {
  await suspend(await start("trips"), NAP);
  await tab.go("/queues/trips/packages/job");
  await tab.button("Cancel gracefully").click();
  await tab.fill({ "Reason (optional)": MARKUP, Deadline: "soon" });
  await tab.reject("Cancel gracefully", "Deadline: enter a duration");
  await tab.fill({ Deadline: "2h30m" });
  await tab.confirm("Cancel gracefully");
  for (const text of ["Cleaning up", /by force in 2 ?h/, MARKUP]) await tab.see(text, entry(/^Cancellation/));
  await tab.see("Interrupted", entry("Sleep nap"));
  await tab.assertFits();
});

test("a dead package is retried from a step", async () => {
  await dieAfterSteps("orders");
  await tab.go("/queues/orders/packages/job");
  await tab.button("Retry from here", entry(MARKUP)).click();
  await tab.see(MARKUP, tab.dialog);
  await tab.confirm("Retry");
  await tab.see("without 2 steps");
  await entry("Step ship").waitFor({ state: "detached" });
  await tab.see("Done", entry("Step charge"));
});

test("each action needs its permission, and retrying a dead letter needs it on both queues", async () => {
  await suspend(await start("sleepers"), NAP);
  await cluster.createQueue("dead");
  await dieAfterSteps("origin", { deadLetterQueue: "dead" });
  const [letter] = (await cluster.call("PackageService/ListPackages", { queue: "dead" })).packages;
  cluster.token = randomUUID();
  await cluster.change("AuthService/EnableAuth", { token: cluster.token });
  const sending = ["Send signal", "Send message"];
  for (const [name, allow, actions, retries] of [
    ["sender", ["read,signal:*", "manage:dead"], sending, 0],
    ["manager", ["manage:*"], [...sending, "Cancel gracefully", "Cancel package", "End sleep"], 3],
  ]) {
    const { token } = await cluster.change("AuthService/CreateToken", { name, allow });
    await page.evaluate((token) => sessionStorage.setItem(`wharf.token:${location.pathname}`, token), token);
    await page.reload();
    await tab.go("/queues/sleepers/packages/job");
    await entry("Sleep nap").waitFor();
    assert.deepEqual(await page.locator("main button").allTextContents(), actions);
    await tab.go(`/queues/dead/packages/${encodeURIComponent(letter.id)}`);
    await entry("Step ship").waitFor();
    assert.equal(await tab.button("Retry from here").count(), retries);
  }
  await tab.button("Retry from here", entry("Step ship")).click();
  await tab.confirm("Retry");
  await tab.heading("dead");
  assert.equal((await cluster.queue("origin")).stats.ready, "1");
});
