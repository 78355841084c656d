// Pages say what is true of the cluster, also when it changes under them. The tests share one node and run in order.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { text as readText } from "node:stream/consumers";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, base64, until } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

const MARKUP = '<img src=x onerror="alert()"> `a`';
/** Midnight on the 1st of a month that is months away, so that no schedule runs by itself during the tests. */
const FAR_CRON = `0 0 1 ${((new Date().getUTCMonth() + 6) % 12) + 1} *`;

let cluster, browser, tab, page;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(1), launchChromium()]);
  tab = await Tab.open(browser, cluster.url);
  page = tab.page;
});
afterEach(async () => {
  await page.unrouteAll({ behavior: "ignoreErrors" });
  assert.equal(await page.locator("main img").count(), 0);
  tab.assertNoProblems();
});
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

const createSchedule = (name, queue) =>
  cluster.change("ScheduleService/CreateSchedule", { schedule: { name, cron: FAR_CRON, package: { queue } } });

/** Waits until the diagram shows a node as a problem. */
const seeBadNode = (role, name) => page.getByRole(role, { name }).locator(".node-icon.bad").waitFor();

test("a schedule whose package no worker can run does not look healthy", async () => {
  await cluster.createQueue("digests");
  await createSchedule("digest", "digests");
  await cluster.change("ScheduleService/TriggerSchedule", { name: "digest" });
  const [held] = await cluster.lease("digests");
  await cluster.change("StepService/SuspendPackage", { held, snooze: "3600s", unrunnable: MARKUP });
  await tab.go("/schedules");
  await tab.see("No worker can run it", tab.row("Schedules", "digest"));
  await tab.assertPresentable();
  await tab.go("/schedules/digest");
  await tab.see(MARKUP, page.locator(".notice.bad", { hasText: "No worker can run the latest package" }));
  await tab.go("/flow");
  await seeBadNode("link", /^schedule digest.*Failing: /);
});

test("a queue shows where it differs from its declarations", async () => {
  const drift = [{ setting: "max_attempts", actual: "20", declared: { "python:shop": "1", [MARKUP]: "3" } }];
  await page.route("**/GetQueue", async (route) => {
    const { queue } = await (await route.fetch()).json();
    assert.deepEqual(queue.drift, []);
    await route.fulfill({ json: { queue: { ...queue, drift } } });
  });
  await tab.go("/queues/digests");
  await tab.see(`max_attempts is 20, but python:shop declares 1 and ${MARKUP} declares 3`);
  await tab.assertPresentable();
});

test("the members of a batch follow its counts, except while some are checked", async () => {
  await cluster.createQueue("parts");
  await cluster.change("BatchService/OpenBatch", { name: "import", callback: { queue: "digests" } });
  await cluster.submit(
    "parts",
    ["a", "b", "c"].map((id) => ({ id, batch: "import" })),
  );
  await tab.go("/batches/import");
  await tab.see("No dead packages");
  await cluster.fail("parts", ["broken", "broken"]);
  await tab.column("Packages", "Id", ["b", "a"]);
  await page.getByLabel("Select a", { exact: true }).check();
  await cluster.fail("parts", ["broken"]);
  await tab.see("Dead3", tab.card("Progress"));
  await tab.see("1 selected package");
  await page.getByLabel("Select a", { exact: true }).uncheck();
  await tab.column("Packages", "Id", ["c", "b", "a"]);
});

test("deleting a batch reports whether its callback exists, also if it has finished meanwhile", async () => {
  for (const name of ["open", "finished"]) {
    await cluster.change("BatchService/OpenBatch", { name, callback: { queue: "digests" } });
    await tab.go(`/batches/${name}`);
    await tab.button(`Delete ${name}`).click();
    await tab.see("Unless it finishes first, its callback will never be created", tab.dialog);
    if (name === "finished") await cluster.change("BatchService/SealBatch", { name });
    const { callbackId } = (await cluster.call("BatchService/GetBatch", { name })).batch;
    assert.equal(Boolean(callbackId), name === "finished");
    await tab.confirm("Delete");
    await tab.see(
      `Deleted the batch. Its callback ${callbackId ? `${callbackId} was already` : "will never be"} created`,
    );
    await assert.rejects(cluster.call("BatchService/GetBatch", { name }), /BATCH_NOT_FOUND/);
  }
});

test("a trigger that submits nothing says so", async () => {
  await cluster.createQueue("single");
  await cluster.submit("single", [{ id: "holder", uniqueKey: "k" }]);
  const schedule = { name: "unique", cron: FAR_CRON, package: { queue: "single", uniqueKey: "k" } };
  await cluster.change("ScheduleService/CreateSchedule", { schedule });
  await tab.go("/schedules/unique");
  await tab.button("Trigger unique").click();
  await tab.reject("Trigger", "Nothing was submitted: package holder already holds the unique key");
  await tab.button("Back").click();
});

test("the last package of a schedule is found after its queue has changed", async () => {
  await createSchedule("moved", "single");
  const { id } = await cluster.change("ScheduleService/TriggerSchedule", { name: "moved" });
  await tab.go("/schedules/moved");
  await tab.button("Edit moved").click();
  await tab.fill({ Queue: "digests" });
  await tab.confirm("Save");
  await tab.link("digests", tab.card("Definition")).waitFor();
  const target = await tab.link(id, tab.card("Runs")).getAttribute("href");
  assert.equal(target, `#/queues/single/packages/${encodeURIComponent(id)}`);
  await tab.go("/schedules?q=moved");
  await tab.row("Schedules", "moved").locator(`a[href="${target}"]`).click();
  await tab.see("Waiting for a worker");
});

test("an error that follows progress lines is shown as in `wharf history`", async () => {
  const error = "error: disk full";
  await cluster.createQueue("exports");
  await cluster.submit("exports", ["job"]);
  await cluster.fail("exports", [`exporting 10%\nexporting 50%\n${error}`]);
  await until(async () => (await cluster.nodes.run("history", "exports")).includes(error));
  await tab.go("/history/exports");
  await tab.column("History", "Last error", [error]);
  await tab.go("/packages?queue=exports&state=dead");
  await tab.column("Packages", "Last error", [error]);
  await tab.go("/queues/exports/packages/job");
  assert.equal(await tab.card("Timeline").locator("summary").textContent(), error);
});

test("three errors of an HTTP application are three groups of failures", async (t) => {
  const errors = ["database is locked", "no such customer", "template is missing"];
  const application = createServer(async (request, response) => response.writeHead(500).end(await readText(request)));
  await once(application.listen(0, "127.0.0.1"), "listening");
  t.after(() => application.close());
  await cluster.createQueue("hooks", { maxAttempts: 1 });
  await cluster.submit(
    "hooks",
    errors.map((error) => ({ payload: base64(error) })),
  );
  const url = `http://127.0.0.1:${application.address().port}/`;
  const worker = cluster.launch("work", "hooks", "--url", url);
  t.after(() => worker.kill("SIGKILL"));
  await until(async () => (await cluster.queue("hooks")).stats.dead === "3");
  await tab.go("/failures?queue=hooks");
  for (const error of errors) await tab.row("Failures", error).waitFor();
  assert.equal(await tab.row("Failures", "500").count(), 3);
});

test("draining a killed worker says that it is gone", async () => {
  await cluster.createQueue("abandoned");
  await cluster.submit("abandoned", ["job"]);
  const application = createServer();
  await once(application.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${application.address().port}/`;
  const worker = cluster.launch("work", "abandoned", "--url", url, "--name", "victim");
  await once(application, "request");
  await tab.go("/workers?queue=abandoned");
  await tab.button("Drain victim").click();
  worker.kill("SIGKILL");
  application.close();
  await until(
    async () =>
      (await cluster.call("QueueService/ListWorkers", { queue: "abandoned" })).workers[0].status === "DETACHED",
  );
  await tab.confirm("Drain");
  await tab.see("victim is gone");
  assert.equal(await page.getByText("Draining").count(), 0);
});

test("the page of a job that is gone says what its queue keeps and records", async () => {
  await cluster.createQueue("brief", { keepFinishedCount: 0, dedupWindow: "0s", history: "FAILURES" });
  await cluster.submit("brief", ["done"]);
  await cluster.change("WorkerService/CompletePackage", { completion: (await cluster.lease("brief"))[0] });
  await tab.go("/queues/brief/packages/done");
  for (const text of ["Keep finished count0", "Deduplication window0s", "Failures, without payloads or logs"])
    await tab.see(text);
  assert.doesNotMatch(await page.locator("main").textContent(), /never submitted/);
  await tab.assertPresentable();
});

test("the diagram finds the queue that only the last of many schedules feeds", async () => {
  await cluster.createQueue("rare");
  const schedules = Array.from({ length: 110 }, (_, index) => ({
    name: `many-${100 + index}`,
    cron: FAR_CRON,
    package: { queue: index === 109 ? "rare" : "parts" },
  }));
  await cluster.change("TopologyService/ApplyTopology", { topology: { schedules } });
  await tab.go("/flow");
  await page.getByLabel("Filter by name").fill("rare");
  await page.getByRole("link", { name: /^schedule many-209.*Leads to queue rare/ }).waitFor();
});

test("a queue can be created, and deleting it asks again if it has packages", async () => {
  await tab.go("/queues");
  await tab.button("Create queue").click();
  await tab.fill({ Name: " " });
  await tab.reject("Create", "Name: ");
  await tab.fill({ Name: "fresh" });
  await tab.confirm("Create");
  await tab.heading("fresh");
  await tab.button("Delete queue").click();
  await cluster.submit("fresh", ["late"]);
  await tab.button("Delete", tab.dialog).click();
  await tab.see("It has 1 unfinished package and 0 dead packages", tab.dialog);
  await tab.button("Delete with its packages").click();
  await tab.heading("Queues");
  await assert.rejects(cluster.queue("fresh"), /QUEUE_NOT_FOUND/);
});

test("a group without packages can be paused, although another key starts with its own", async () => {
  await cluster.createQueue("tenants");
  await cluster.submit("tenants", [{ id: "a", groupKey: "acme-2" }]);
  await tab.go("/queues/tenants?group-prefix=acme");
  await tab.button("Pause group acme").click();
  await tab.confirm("Pause");
  const { groups } = await cluster.call("GroupService/ListGroups", { queue: "tenants", paused: true });
  assert.deepEqual(
    groups.map(({ key }) => key),
    ["acme"],
  );
});

test("a log is shown without its colour codes", async () => {
  await cluster.createQueue("colours", { historyDetails: true });
  await cluster.submit("colours", ["a"]);
  const report = { log: base64("\u001b[1;31mERROR\u001b[0m no\u001b[m \u001b[38:5:2mluck"), durationMicros: 1 };
  await cluster.fail("colours", ["broken"], { permanent: true, report });
  await tab.go("/queues/colours/packages/a");
  await tab.see(/^ERROR no luck$/, tab.card("Timeline"));
});

test("every tab and section is visible without scrolling sideways", async () => {
  await tab.go("/queues/parts?state=all");
  for (const width of [390, 1280, 1366]) {
    await page.setViewportSize({ width, height: 900 });
    for (const nav of await page.locator(".tabs, .sidebar nav").all()) {
      const { x, width: own } = await nav.locator("[aria-current]").boundingBox();
      assert.ok(x >= 0 && x + own <= width, `the selected item is off the edge at ${width} px`);
      // On a phone they scroll, because wrapping would push the first row off the screen.
      const { scrolls, cue } = await nav.evaluate((box) => ({
        scrolls: box.scrollWidth > box.clientWidth,
        cue: box.ownerDocument.defaultView.getComputedStyle(box, "::after").content,
      }));
      assert.ok(!scrolls || (width === 390 && cue.includes("›")), `items are cut off at ${width} px`);
    }
  }
  await tab.assertPresentable();
});

test("a schedule keeps and shows its owner, whose revocation suspends it, a route and an alert", async () => {
  const admin = (cluster.token = randomUUID());
  await cluster.change("AuthService/EnableAuth", { token: admin });
  for (const queue of ["a/jobs", "a/alerts"]) await cluster.createQueue(queue);
  const allow = ["manage,submit:a/*", "subscribe:a.>"];
  cluster.token = (await cluster.change("AuthService/CreateToken", { name: "team-a", allow })).token;
  await createSchedule("a/report", "a/jobs");
  await cluster.change("RouteService/CreateRoute", { route: { name: "a/route", glob: "a.>", queue: "a/jobs" } });
  const alert = { name: "a/deep", queueDepth: { queue: "a/jobs", above: 5 }, queue: "a/alerts" };
  await cluster.change("AlertService/CreateAlert", { alert });
  cluster.token = admin;
  await page.goto(`${tab.url}#/sign-in`);
  await page.getByLabel("Token").fill(admin);
  await Promise.all([page.waitForEvent("load"), tab.button("Sign in").click()]);
  await tab.go("/schedules/a%2Freport");
  await tab.see("Ownerteam-a", tab.card("Definition"));
  const owner = async () => (await cluster.call("ScheduleService/GetSchedule", { name: "a/report" })).schedule.owner;
  await tab.button("Edit a/report").click();
  await tab.fill({ Kind: "weekly" });
  await tab.confirm("Save");
  assert.equal(await owner(), "team-a");

  await cluster.change("AuthService/RevokeToken", { name: "team-a" });
  await page.reload();
  await tab.see("wharf token adopt team-a");
  await tab.see("None while suspended", tab.card("Runs"));
  await tab.assertPresentable();
  await tab.go("/schedules?q=a/");
  await tab.column("Schedules", "Next run", ["Suspended"]);
  await tab.go("/flow?q=a/jobs");
  await seeBadNode("link", /^schedule a\/report.*Suspended: /);
  await seeBadNode("button", /^alert a\/deep.*Suspended: /);
  await seeBadNode("button", /^route a\/route.*Suspended: /);
  await page.getByRole("button", { name: /^route a\/route/ }).click();
  await tab.see("wharf token adopt team-a", tab.dialog);
});

test("saving a schedule asks before it replaces an owner that lacks a permission for the result", async () => {
  const admin = cluster.token;
  await cluster.createQueue("b/jobs");
  cluster.token = (
    await cluster.change("AuthService/CreateToken", { name: "team-b", allow: ["manage,submit:b/*"] })
  ).token;
  await createSchedule("b/report", "b/jobs");
  cluster.token = admin;
  await tab.go("/schedules/b%2Freport");
  await tab.button("Edit b/report").click();
  await tab.fill({ Queue: "digests" });
  await tab.reject("Save", /team-b lacks a permission.*choose yourself as Owner/);
  await tab.assertPresentable();
  await tab.dialog.getByLabel("Owner").selectOption({ label: "You (admin)" });
  await tab.confirm("Save");
  for (const text of ["Owneradmin", "Queuedigests"]) await tab.see(text, tab.card("Definition"));
});
