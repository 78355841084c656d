// An outage of a partner from the first backoff to the clean-up, and packages with durable steps. The tests share one
// node and run in order.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before, test } from "node:test";
import { launchChromium, rendered } from "./support/chromium.mjs";
import { TestCluster, base64 } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";
import { startProxy } from "./support/proxy.mjs";

const PAYMENTS = "billing-europe-west/card-payments-through-the-acquiring-partner";
const OUTAGE = "PartnerError: HTTP 503 Service Unavailable";
const DECLINED = "PartnerError: HTTP 402 Payment Required";
const BUG = "KeyError: 'width'";

let cluster, browser, tab, page;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(1), launchChromium()]);
  tab = await Tab.open(browser, cluster.url, { timezoneId: "Asia/Kolkata" });
  page = tab.page;
  for (const queue of ["dead", "orders", "labels", "misc"]) await cluster.createQueue(queue, { history: "ALL" });
  for (const queue of [PAYMENTS, "thumbs"]) await cluster.createQueue(queue, { deadLetterQueue: "dead" });
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

/** Submits a package for each id, and fails it with its message. */
async function failed(queue, messages, options) {
  const item = (id) => ({ id, kind: "call-partner", payload: base64(`{"order":"${id}","currency":"EUR"}`) });
  await cluster.submit(queue, Object.keys(messages).map(item));
  await cluster.fail(queue, Object.values(messages), options);
}

/** The sorted ids that the packages of a queue were submitted with. */
async function stored(queue, state = "READY") {
  const { packages } = await cluster.call("PackageService/ListPackages", { queue, states: [state] });
  return packages.map(({ id }) => id.split("#")[0]).sort();
}

const filter = (label, value) =>
  page.getByRole("group", { name: "Filter" }).getByLabel(label, { exact: true }).fill(value);

test("a partner goes down, and the console shows what backs off and what has died", async () => {
  await failed(PAYMENTS, { "pay-1": OUTAGE, "pay-2": OUTAGE, refunded: OUTAGE, declined: DECLINED, "pay-bug": BUG });
  await failed("thumbs", { "thumb-1": OUTAGE, "bug-1": BUG, "bug-2": BUG });
  await failed(PAYMENTS, { "pay-3": OUTAGE, "pay-4": OUTAGE }, { retryDelay: "3600s" });
  await failed("thumbs", { "thumb-2": OUTAGE, unrelated: "disk full" }, { retryDelay: "3600s" });

  await tab.go("/queues");
  await tab.assertFits();
  await tab.link("2 retrying", tab.row("Queues", PAYMENTS)).click();
  await tab.column("Packages", "Id", ["pay-4", "pay-3"]);
  await tab.see('{"order":"pay-4"', tab.row("Packages", "pay-4"));
  await tab.see(/^in (5\dm|1h)/, tab.row("Packages", "pay-4"));
  await tab.assertFits();
  await tab.link(PAYMENTS, tab.row("Packages", "pay-4")).click();
  await tab.see("2 waiting to retry");
  await tab.link("Dead", tab.card("Packages")).click();
  await tab.see("5 matching packages");

  await tab.go(`/queues/${PAYMENTS}/packages/pay-3`);
  await tab.see(/starts after [\d :-]+ UTC\+5:30/, tab.card("Explanation"));
  await tab.go("/failures?queue=thumbs");
  await tab.see("5 packages in 4 groups: 3 dead and 2 retrying.");
  await tab.link("Show all queues").click();
  await tab.see("12 packages in 8 groups: 8 dead and 4 retrying.");
  await tab.assertFits();
});

test("the operator discards one of the outage's packages, and retries exactly the others", async () => {
  await filter("Error contains", "http 503");
  await tab.see("7 packages in 4 groups");
  await tab.link("3").click();
  await tab.see("3 matching packages");
  await page.getByLabel("Select refunded").check();
  await tab.assertPresentable();
  await tab.button("Purge selected").click();
  await tab.confirm("Purge 1 package");
  await tab.see("2 matching packages");

  await page.goBack();
  await tab.button("Retry all dead").click();
  await tab.see("http 503", tab.dialog);
  await tab.assertFits();
  await failed("thumbs", { late: OUTAGE });
  await tab.confirm("Retry 3 packages");
  await tab.button("Run all retrying now").click();
  await tab.confirm("Run 3 packages now");
  assert.deepEqual(await stored(PAYMENTS), ["pay-1", "pay-2", "pay-3", "pay-4"]);
  assert.deepEqual(await stored("thumbs"), ["thumb-1", "thumb-2"]);
  assert.deepEqual(await stored("thumbs", "SCHEDULED"), ["unrelated"]);
  assert.deepEqual(await stored("dead"), ["bug-1", "bug-2", "declined", "late", "pay-bug"]);
});

test("a purge keeps to its row's origin queue, and to the page's queue and filter", async () => {
  await tab.go("/failures?queue=dead&q=KeyError");
  await tab.column("Failures", "Packages", ["2", "1"]);
  await tab.button("Purge", tab.row("Failures", "from thumbs")).click();
  await tab.confirm("Purge 2 packages");
  await tab.go(`/failures?queue=${PAYMENTS}&q=PartnerError`);
  await tab.see(DECLINED);
  await tab.button("Purge all dead").click();
  await tab.confirm("Purge 1 package");
  assert.deepEqual(await stored("dead"), ["late", "pay-bug"]);
});

test("an action leaves out what came after the page's count, and reports what it skipped", async () => {
  await cluster.submit("misc", ["free", "gone", { id: "keyed", uniqueKey: "k" }, "unseen"]);
  await cluster.fail("misc", [BUG, BUG, BUG]);
  await tab.go("/packages?queue=misc&state=dead");
  await tab.see("3 matching packages");
  await cluster.fail("misc", [BUG]);
  await tab.button("Retry all").click();
  await tab.button("Retry 3 packages").waitFor();
  await cluster.submit("misc", [{ id: "holder", uniqueKey: "k" }]);
  await cluster.change("SelectionService/ChangePackages", {
    filter: { queue: "misc", ids: ["gone"] },
    action: "PURGE",
  });
  await tab.button("Retry 3 packages").click();
  await tab.see("Requeued 1 of 3 packages. Skipped 2 matching packages.");
  await tab.see("unique key", tab.dialog);
  assert.deepEqual((await tab.dialog.getByRole("link").allTextContents()).sort(), ["keyed", "unseen"]);
  assert.deepEqual(await stored("misc", "DEAD"), ["keyed", "unseen"]);
  await tab.assertFits();
  await tab.link("keyed", tab.dialog).click();
  await tab.button("Purge").click();
  await tab.confirm("Purge 1 package");
  await tab.heading("misc");
  assert.deepEqual(await stored("misc", "DEAD"), ["unseen"]);
});

test("filters narrow a list, and one that is invalid or still loading offers no action", async () => {
  const item = { kind: "resize", groupKey: "g", labels: { tenant: "a,b", tier: "gold" } };
  await cluster.submit("misc", [
    { ...item, id: "one" },
    { ...item, id: "two", groupKey: "h" },
  ]);
  await cluster.submit("thumbs", [
    { ...item, id: "one", labels: {} },
    { ...item, id: "two", labels: {} },
  ]);
  await tab.go("/packages?kind=resize&labels=tenant");
  await tab.see("as key=value");
  assert.equal(await tab.button("Purge all").count(), 0);
  await filter("Labels", "tenant=a,b, tier=gold");
  await tab.column("Packages", "Id", ["two", "one"]);
  await tab.button("More filters").click();
  await page.getByLabel("Failed since").pressSequentially("01012020");
  await tab.assertFits();

  let release;
  const released = new Promise((resolve) => (release = resolve));
  await page.route("**/SearchPackages", (route) => released.then(() => route.continue()), { times: 1 });
  await filter("Group", "g");
  assert.ok(await tab.button("Purge all").isDisabled());
  release();
  await tab.column("Packages", "Id", ["one"]);
  await filter("Submitted before (UTC+5:30)", "2020-01-01T05:30");
  await tab.see("No unfinished packages match the filter");
  assert.match(decodeURIComponent(page.url()), /until=2020-01-01T00:00:00/);

  await tab.go("/packages?kind=resize");
  await page.getByLabel("Select this page").check();
  await tab.row("Packages", "misc").getByLabel("Select one").uncheck();
  await tab.link("two", tab.row("Packages", "thumbs")).press("x");
  await tab.button("Cancel selected").click();
  await tab.confirm("Cancel 2 packages");
  assert.deepEqual([await stored("misc", "CANCELLED"), await stored("thumbs", "CANCELLED")], [["two"], ["one"]]);
});

test("a group without a message lists only its own packages", async () => {
  await failed("labels", { silent: "\n", loud: BUG });
  await tab.go("/failures?queue=labels");
  await tab.link("1", tab.row("Failures", "(no message)")).click();
  await tab.column("Packages", "Id", ["silent"]);
  await tab.button("Purge all").click();
  await tab.see("(no message)", tab.dialog);
  await tab.confirm("Purge 1 package");
});

test("lists point to the dead letters that they leave out, and a cancellation spares checked ones", async () => {
  await cluster.createQueue("triage", { deadLetterQueue: "dead" });
  await cluster.createQueue("mail", { deadLetterQueue: "triage" });
  await failed("mail", { bounced: OUTAGE });
  await tab.go("/packages?queue=mail&state=all");
  await tab.see("moved to triage/bounced#", tab.row("Packages", "bounced"));
  await tab.go("/packages?queue=triage&state=dead");
  await tab.see("This list leaves out 1 dead letter");
  await tab.assertFits();
  await tab.link("Show them in Failures").click();
  await tab.see("from mail");

  await cluster.submit("triage", ["note"]);
  await tab.go("/packages?queue=triage");
  await page.getByLabel("Select this page").check();
  await tab.button("Cancel selected").click();
  await tab.see("Packages that depend on", tab.dialog);
  await tab.confirm("Cancel 1 package");
  assert.deepEqual(await stored("triage"), ["bounced"]);
});

test("an action explains an older leader, and does not report a lost response as skipped packages", async () => {
  await cluster.submit("mail", ["first", "second"]);
  await tab.go("/packages?queue=mail");
  await tab.button("Purge all").click();
  await tab.button("Purge 2 packages").waitFor();
  const once = (handler) => page.route("**/ChangePackages", handler, { times: 1 });
  await once((route) => route.fulfill({ status: 501, json: { reason: "UNIMPLEMENTED", message: "" } }));
  await tab.reject("Purge 2 packages", "older release");
  await once((route) => route.fetch().then(() => route.abort()));
  await tab.reject("Purge 2 packages", "may still have been applied");
  await tab.button("Purge 2 packages").click();
  await tab.see("Purged between 0 and 2 packages.");
  assert.deepEqual(await stored("mail"), []);
  await tab.button("Close", tab.dialog).click();
});

test("the search finds a Celery task with its retries", async () => {
  await cluster.submit(
    "misc",
    ["task", "task.1"].map((id) => ({ id, labels: { "celery.id": "task" } })),
  );
  await tab.go("/search?q=task");
  await tab.column("Packages", "Id", ["task.1", "task"]);
});

test("a package shows its progress, steps, children and signals", async () => {
  await cluster.submit("orders", ["order-7"]);
  const [held] = await cluster.lease("orders");
  const charge = { held, name: "<b>charge</b>", status: "COMPLETED", value: base64('{"receipt":"r-81"}') };
  await cluster.change("StepService/RecordSteps", { records: [charge] });
  await cluster.change("StepService/ReportProgress", { held, fraction: 0.4, message: "Card charged" });
  await tab.go("/queues/orders/packages/order-7");
  await tab.see(/40%.*Card charged/, tab.card("Progress").locator(".."));

  const waits = [
    { name: "cooling-off", sleep: "3600s" },
    { name: "approval", signal: "approved", timeout: "86400s" },
    { name: "label", child: { queue: "labels", id: "label-7" } },
  ];
  await cluster.change("StepService/SuspendPackage", { held, waits });
  await tab.go("/packages?state=suspended");
  await tab.column("Packages", "State", ["Suspended"]);
  await tab.link("order-7").click();
  const entry = (hasText) => tab.card("Timeline").getByRole("listitem").filter({ hasText });
  await tab.see("r-81", entry("Step <b>charge</b>"));
  await tab.see("Ends in", entry("Sleep cooling-off"));
  await tab.see("Times out in", entry("Wait approval"));
  assert.equal(await tab.button("Run now").count(), 0);

  await tab.button("Send signal").click();
  await tab.fill({ Value: "yes" });
  await tab.dialog.getByLabel("Format").selectOption("JSON");
  await tab.reject("Send", "enter valid JSON");
  await tab.dialog.getByLabel("Format").selectOption("Text");
  await cluster.fail("labels", ["printer is offline"]);
  await tab.confirm("Send");
  await tab.see("Done", entry("Wait approval"));
  await tab.see("yes", entry(/^Signal approved/));
  await tab.see("printer is offline", entry("Call label"));
  await tab.assertPresentable();
  await tab.link("label-7", entry("Call label")).click();
  await tab.heading("label-7");
});

test("a worker's load is measured against its concurrency", async () => {
  // A session without a lease ends after a few seconds.
  await cluster.lease("thumbs");
  // Only a stream has a concurrency, and the HTTP API has no streams for workers.
  await page.route("**/ListWorkers", async (route) => {
    const [worker] = (await cluster.call("QueueService/ListWorkers")).workers;
    const workers = [1, 9].map((leased) => ({
      ...worker,
      session: `${leased}`,
      leased,
      concurrency: 4,
      maxInFlight: 468,
    }));
    await route.fulfill({ json: { workers, nextPageToken: "" } });
  });
  await tab.go("/workers");
  await tab.column("Workers", "Running", ["1 of 4", "4 of 4 + 5 prefetched"]);
  await page.unrouteAll({ behavior: "wait" });
});

test("a token works behind basic authentication, and is offered only the signals and drains that it may use", async () => {
  await cluster.change("WorkerService/LeasePackages", {
    worker: "shared",
    session: "s",
    queues: ["misc", "thumbs"],
    max: 1,
  });
  cluster.token = randomUUID();
  await cluster.change("AuthService/EnableAuth", { token: cluster.token });
  const allow = ["read,signal:orders", "manage,read-payload:misc", "read:mail"];
  const { token } = await cluster.change("AuthService/CreateToken", { name: "approver", allow });
  await page.close();
  const httpCredentials = { username: "operator", password: randomUUID() };
  tab = await Tab.open(browser, await startProxy(cluster.url, httpCredentials), { proxied: false, httpCredentials });
  page = tab.page;
  await page.goto(`${tab.url}#/queues/orders/packages/order-7`);
  await page.getByLabel("Token").fill(token);
  await Promise.all([page.waitForEvent("load"), tab.button("Sign in").click()]);
  await rendered(page);
  assert.deepEqual(await page.locator("main button").allTextContents(), ["Send signal", "Send message"]);
  await tab.button("Send signal").click();
  await tab.fill({ Name: "shipped" });
  await tab.confirm("Send");
  await tab.see("Signal shipped");
  await tab.go("/packages");
  await tab.link("order-7").waitFor();
  for (const path of ["/failures?queue=mail", "/packages?origin=mail&state=dead"]) {
    await tab.go(path);
    await tab.see("Your token cannot read the dead-letter queue triage");
  }
  await tab.go("/workers");
  await tab.see("and others", tab.row("Workers", "shared"));
  assert.equal(await tab.button("Drain shared").count(), 0);

  await page.route("**/wharf.v1.*/*", (route) => route.fulfill({ status: 401, body: "Authorization Required" }));
  await page.reload();
  await tab.see("Reload the page to sign in to the proxy");
});
