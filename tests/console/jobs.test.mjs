// One job from its death to its corrected retry, with a dependent. The tests share one node and run in order.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, base64, until } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

const ID = "0190a7c2-5b1e-7f3a-9c44-2d8e6f1b3a57";
const PAYLOAD = '{"order":"order-20417","currency":"EURO","amount":1999}';
const ERROR = "PartnerError: HTTP 422 unknown currency in the request";

let cluster, browser, tab;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(1), launchChromium()]);
  tab = await Tab.open(browser, cluster.url);
  for (const queue of ["dead", "shipping"]) await cluster.createQueue(queue);
  await cluster.createQueue("payments", { deadLetterQueue: "dead", payloadSchema: '{"required":["order"]}' });
  await cluster.submit("payments", [{ id: ID, kind: "charge-card", payload: base64(PAYLOAD) }]);
  await cluster.submit("shipping", [
    { id: "ship", groupKey: "customer-1042", payload: base64("the address"), after: [{ queue: "payments", id: ID }] },
  ]);
  await cluster.fail("payments", [ERROR]);
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

test("a dead letter counts for its queue, and its dependent is among the failures", async () => {
  await tab.go("/queues?sort=-dead");
  await tab.column("Queues", "Dead", ["1", "0", "0"]);
  await tab.go("/");
  await tab.see("no backlog");
  await tab.see("Dead letters");
  assert.equal(await tab.page.getByText(/not draining/i).count(), 0);
  await tab.go("/failures");
  await tab.see("Stranded", tab.row("Failures", "shipping"));
  await tab.assertFits();
  await tab.go(`/packages?state=all&id=${ID}`);
  await tab.column("Packages", "Id", [ID]);
});

test("a laptop shows the whole id, payload and error, and a phone's first screen has a row", async () => {
  await tab.go("/packages?state=all");
  await tab.column("Packages", "Id", [ID, "ship"]);
  await tab.page.reload();
  await tab.see("2 matching packages");
  await tab.assertFits();
  for (const text of [ID, PAYLOAD, ERROR]) {
    const cell = tab.page.getByText(text, { exact: true });
    assert.ok(await cell.evaluate((box) => box.scrollHeight <= box.clientHeight + 1), `${text} is clipped`);
  }
  await tab.page.setViewportSize({ width: 390, height: 660 });
  const { y } = await tab.link(ID).boundingBox();
  assert.ok(y < 500, `the first row begins at ${y} px`);
});

test("a dead letter's page shows the job's attempts, and advises only a retry", async () => {
  await tab.go(`/queues/payments/packages/${ID}`);
  await tab.see("1, before the job died", tab.card("Details"));
  await tab.see("wharf retry", tab.card("Explanation"));
  assert.doesNotMatch(await tab.card("Explanation").textContent(), /wharf work|more workers|priority/i);
});

test("the operator corrects the payload, and the dependent returns", async () => {
  await tab.go(`/queues/payments/packages/${ID}`);
  await tab.see("waits as a dead letter");
  await tab.heading(ID);
  await tab.link("Open the original record").click();
  await tab.see(ERROR, tab.card("Timeline"));
  await tab.see("was moved to a dead-letter queue");
  await tab.page.goBack();
  await tab.button("Edit and retry").click();
  assert.equal(await tab.dialog.getByLabel("Payload").inputValue(), PAYLOAD);
  await tab.fill({ Payload: "{}" });
  await tab.reject("Retry", "order");
  await tab.assertFits();
  await tab.fill({ Payload: '{"order":"corrected"}' });
  await tab.confirm("Retry");
  await tab.see("corrected", tab.card("Payload"));
  const { state, payload } = await cluster.package("shipping", "ship");
  assert.deepEqual([state, payload], ["SCHEDULED", base64("the address")]);
});

test("a consumed dead letter does not look like a completed job", async () => {
  await cluster.fail("payments", [ERROR]);
  const [completion] = await cluster.lease("dead");
  await cluster.change("WorkerService/CompletePackage", { completion });
  await tab.go(`/packages?state=all&id=${ID}`);
  await tab.column("Packages", "State", ["Dead"]);
  await tab.go(`/queues/payments/packages/${ID}`);
  await tab.see("Dead letter, consumed");
});

test("a job that is no longer stored shows its completion, not its earlier death", async () => {
  await cluster.createQueue("refunds", { deadLetterQueue: "dead", keepFinishedCount: 0 });
  await cluster.submit("refunds", [{ id: "refund" }]);
  await cluster.submit("shipping", [{ id: "collect", after: [{ queue: "refunds", id: "refund" }] }]);
  await cluster.fail("refunds", [ERROR]);
  await cluster.change("JobService/RetryJob", { queue: "refunds", id: "refund" });
  const [completion] = await cluster.lease("refunds");
  await cluster.change("WorkerService/CompletePackage", { completion });
  await tab.go("/queues/refunds/packages/refund");
  await tab.see("The queue no longer stores this package");
  assert.equal(await tab.page.locator("main .badge").first().textContent(), "Completed");
});

/** Waits until the history has every change so far, and opens the page of the package `job`. */
async function openRemoved(queue, query = "") {
  const { revision } = await cluster.call("ClusterService/GetStatus");
  await until(
    async () =>
      Number((await cluster.call("PackageService/ListHistory", { queue })).coveredRevision) >= Number(revision),
  );
  await tab.go(`/queues/${encodeURIComponent(queue)}/packages/job${query}`);
}

const shownState = () => tab.page.locator("main .badge").first().textContent();

const PURGES = {
  async "list of ids"(queue) {
    const { packages } = await cluster.call("PackageService/ListPackages", { queue });
    const filter = { queue, ids: packages.map(({ id }) => id) };
    await cluster.change("SelectionService/ChangePackages", { filter, action: "PURGE" });
  },
  selection: (queue) => cluster.change("SelectionService/ChangePackages", { filter: { queue }, action: "PURGE" }),
  sweep: (queue) => cluster.change("PackageService/PurgePackages", { queue }),
};

for (const [way, purge] of Object.entries(PURGES))
  for (const isLetter of [false, true])
    test(`a ${isLetter ? "dead letter" : "dead job"} that a ${way} has purged shows its death`, async () => {
      for (const dedupWindow of ["3600s", "0s"]) {
        const queue = `purged-${way.replaceAll(" ", "-")}-${isLetter}-${dedupWindow}`;
        const deadLetterQueue = isLetter ? `${queue}-dead` : "";
        if (isLetter) await cluster.createQueue(deadLetterQueue, { dedupWindow });
        await cluster.createQueue(queue, {
          deadLetterQueue,
          dedupWindow,
          ...(dedupWindow === "0s" && { keepFinishedCount: 0 }),
        });
        await cluster.submit(queue, ["job"]);
        await cluster.fail(queue, [ERROR]);
        await purge(deadLetterQueue || queue);
        await openRemoved(queue);
        await tab.see("This job died and was purged");
        assert.equal(await shownState(), "Dead");
        for (const text of ["Attempt 1 on tester", ERROR]) await tab.see(text, tab.card("Timeline"));
        assert.doesNotMatch(await tab.page.locator("main").textContent(), /Cancelled|may have run|Discarded when/);
      }
    });

for (const isLetter of [false, true])
  test(`a retried ${isLetter ? "dead letter" : "dead job"} that has completed and left its queue is shown as completed`, async () => {
    for (const dedupWindow of ["3600s", "0s"]) {
      const queue = `retried-${isLetter}-${dedupWindow}`;
      const settings = { keepFinishedCount: 0, dedupWindow };
      if (isLetter) await cluster.createQueue(`${queue}-dead`, settings);
      await cluster.createQueue(queue, { ...settings, deadLetterQueue: isLetter ? `${queue}-dead` : "" });
      await cluster.submit(queue, ["job"]);
      const { createTime } = await cluster.package(queue, "job");
      for (const error of ["first", "second"]) {
        await cluster.fail(queue, [error]);
        await cluster.change("JobService/RetryJob", { queue, id: "job" });
      }
      await cluster.change("WorkerService/CompletePackage", { completion: (await cluster.lease(queue))[0] });
      // The second is the link in a search of the history.
      for (const query of ["", `?created=${createTime}`]) {
        await tab.go("/queues");
        await openRemoved(queue, query);
        await tab.see("The queue no longer stores this package");
        assert.equal(await shownState(), "Completed", tab.page.url());
      }
    }
  });

test("the history leads from a dead letter to its completion in another queue, unless that is not recorded", async () => {
  const settings = { keepFinishedCount: 0, dedupWindow: "0s" };
  for (const history of ["FAILURES", "NONE"]) {
    const [queue, dead, target] = ["first", "dead", "second"].map((name) => `${history.toLowerCase()}/${name}`);
    await cluster.createQueue(dead, settings);
    await cluster.createQueue(target, { ...settings, history });
    await cluster.createQueue(queue, { ...settings, deadLetterQueue: dead });
    await cluster.submit(queue, ["job"]);
    await cluster.fail(queue, [ERROR]);
    const letter = (await cluster.call("JobService/GetJob", { queue, id: "job" })).package.id;
    await cluster.change("QueueService/RedriveQueue", { from: dead, to: target });
    await cluster.change("WorkerService/CompletePackage", { completion: (await cluster.lease(target))[0] });
    await openRemoved(queue);
    await tab.see(ERROR, tab.card("Timeline"));
    assert.equal(await shownState(), history === "NONE" ? "Dead" : "Completed");
    if (history === "NONE") await tab.see("It may have run since");
    else {
      await tab.go(`/queues/${encodeURIComponent(dead)}/packages/${encodeURIComponent(letter)}`);
      assert.equal(await shownState(), "Completed");
    }
  }
});

test("a job is not called purged if the history has a gap after its death", async () => {
  const gaps = [{ fromRevision: "999998", toRevision: "999999", time: "2020-06-15T12:00:00Z" }];
  await tab.page.route("**/ListHistory", async (route) =>
    route.fulfill({ json: { ...(await (await route.fetch()).json()), gaps } }),
  );
  await openRemoved("purged-sweep-false-0s");
  await tab.see("It may have run since");
  await tab.page.unrouteAll({ behavior: "ignoreErrors" });
});
