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

test("draining a killed worker says that it is gone", async (t) => {
  // The session must outlast the test, however slow the machine is.
  const setGrace = async (grace) =>
    assert.deepEqual(await once(cluster.launch("cluster", "set", "--session-grace", grace), "exit"), [0, null]);
  await setGrace("5m");
  t.after(() => setGrace("5s"));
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
  await tab.button("Delete", tab.dialog).waitFor();
  await cluster.submit("fresh", ["late"]);
  await tab.button("Delete", tab.dialog).click();
  await tab.see("It has 1 unfinished package and 0 dead packages", tab.dialog);
  await cluster.submit("fresh", ["later", "latest"]);
  await tab.button("Delete with its packages").click();
  await tab.see("It has 3 unfinished packages", tab.dialog);
  await tab.button("Delete with its packages").click();
  await tab.heading("Queues");
  await assert.rejects(cluster.queue("fresh"), /QUEUE_NOT_FOUND/);
});

test("deleting a queue warns of its dead letters, which then offer no retry", async () => {
  await cluster.createQueue("letters");
  await cluster.createQueue("origin", { deadLetterQueue: "letters" });
  await cluster.submit("origin", ["job"]);
  await cluster.submit("letters", [{ id: "dependent", after: [{ queue: "origin", id: "job" }] }]);
  await cluster.fail("origin", ["broken"]);
  await tab.go("/queues/origin/packages/job");
  await tab.button("Retry").waitFor();
  const letter = new URL(page.url()).hash.slice(1);
  await tab.go("/queues/letters");
  await tab.button("Delete queue").click();
  for (const text of ["1 stranded package, which will be lost", "1 stranded package in all queues"])
    await tab.see(text, tab.dialog);
  await tab.go("/queues/origin");
  await tab.button("Delete queue").click();
  await tab.see("1 dead letter will have no queue to return to", tab.dialog);
  await tab.assertPresentable();
  await tab.confirm("Delete with its packages");
  await tab.heading("Queues");
  await tab.go(letter);
  await tab.see("Its origin queue origin no longer exists");
  await tab.button("Purge").waitFor();
  assert.equal(await page.getByRole("button", { name: /retry/i }).count(), 0);
  await cluster.createQueue("origin");
  await page.reload();
  await tab.button("Retry").click();
  await tab.confirm("Retry 1 package");
  assert.equal((await cluster.queue("origin")).stats.ready, "1");
});

test("deleting a queue names the undos that it skips", async () => {
  await page.route("**/ChangePackages", async (route) => {
    const json = await (await route.fetch()).json();
    await route.fulfill({ json: { ...json, withUndos: "1", undos: "2" } });
  });
  await tab.go("/queues/single");
  await tab.button("Delete queue").click();
  await tab.see("This skips 2 undos of 1 job", tab.dialog);
  await tab.button("Back").click();
});

test("a taken name and an invalid setting are reported once, in the form's terms", async () => {
  await cluster.change("QueueService/CreateQueue", { name: "taken" });
  await createSchedule("taken", "taken");
  await tab.go("/queues");
  await tab.button("Create queue").click();
  await tab.fill({ Name: "taken" });
  await tab.reject("Create", "Name: queue taken already exists.");
  await tab.go("/schedules");
  await tab.button("Create schedule").click();
  await tab.fill({ Name: "taken", Queue: "taken", "Cron expression": FAR_CRON });
  await tab.reject("Create", "Name: schedule taken already exists.");
  await tab.go("/queues/taken");
  await tab.button("Edit settings").click();
  await tab.fill({ "Backoff multiplier": "99" });
  await tab.reject("Save", /^Backoff multiplier: must be 1 to 16$/);
  await tab.button("Back").click();
});

test("a schedule shows all options of its package, and its debounce can be edited", async () => {
  const debounce = { delay: "1.500s", maxWait: "7s" };
  const item = { queue: "digests", uniqueKey: "k", uniquePerKind: true, maxAttempts: 3, debounce };
  await cluster.change("ScheduleService/CreateSchedule", { schedule: { name: "calm", cron: FAR_CRON, package: item } });
  const stored = async () => (await cluster.call("ScheduleService/GetSchedule", { name: "calm" })).schedule.package;
  await tab.go("/schedules/calm");
  for (const text of ["Debounce1.5s", "Debounce max wait7s", "Max attempts3", "Unique withinThis kind"])
    await tab.see(text, tab.card("Definition"));
  await tab.button("Edit calm").click();
  await tab.fill({ Debounce: "8s" });
  await tab.reject("Save", /^Debounce max wait: must be at least/);
  await tab.fill({ Debounce: "2s" });
  await tab.confirm("Save");
  assert.deepEqual((await stored()).debounce, { delay: "2s", maxWait: "7s" });
  await tab.see("Debounce2s", tab.card("Definition"));
  await tab.button("Edit calm").click();
  await tab.fill({ "Unique key": "" });
  await tab.dialog.getByLabel("Unique within").selectOption("queue");
  await tab.reject("Save", "Debounce: requires a unique key.");
  await tab.fill({ Debounce: "" });
  await tab.confirm("Save");
  assert.equal((await stored()).debounce, undefined);
});

test("a queue's page says which limit refuses its submits", async () => {
  const submit = (queue) => cluster.submit(queue, [{ payload: base64("x".repeat(1000)) }]);
  await cluster.change("QuotaService/SetQuota", { quota: { pattern: "capped/*", maxPackages: 1 } });
  await cluster.change("QuotaService/SetQuota", { quota: { pattern: "full-*", maxQueues: 2 } });
  for (const [queue, settings, text] of [
    ["capped/a", {}, /quota.*capped\/\*/i],
    ["full-count", { maxPackages: 1 }, "Submits are refused: the queue has reached Max packages"],
    ["full-size", { maxBytes: 2000 }, /Submits may be refused.*Max total size/],
  ]) {
    await cluster.createQueue(queue, settings);
    await submit(queue);
    await assert.rejects(submit(queue), /QUEUE_FULL|QUOTA/);
    await tab.go(`/queues/${encodeURIComponent(queue)}`);
    await tab.see(text, page.locator(".notice"));
    assert.equal(await page.locator("main .notice").count(), 1);
  }
  // A finished package is stored, but does not count against the limit.
  await cluster.change("WorkerService/CompletePackage", {
    completion: { ...(await cluster.lease("full-size"))[0], result: base64("x".repeat(1500)) },
  });
  await page.locator("main .notice").waitFor({ state: "detached" });
  for (const pattern of ["capped/*", "full-*"]) await cluster.change("QuotaService/DeleteQuota", { pattern });
});

test("a finished job does not expire, and a purged one is not shown as the last with its id", async () => {
  await cluster.createQueue("reused", { dedupWindow: "0s", keepFinishedCount: 0 });
  await cluster.submit("reused", [{ id: "job", ttl: "3600s" }]);
  await tab.go("/queues/reused/packages/job");
  await tab.see("Expires", tab.card("Details"));
  await cluster.fail("reused", ["broken"]);
  await tab.see("Finished", tab.card("Details").locator("dt"));
  assert.doesNotMatch(await tab.card("Details").textContent(), /Expires/);
  await cluster.nodes.run("purge", "reused", "--id", "job", "--yes");
  await cluster.submit("reused", ["job"]);
  await cluster.change("WorkerService/CompletePackage", { completion: (await cluster.lease("reused"))[0] });
  await tab.see(/submitted \d{4}-.* and died \d{4}-/, page.locator(".notice"));
  await tab.see("A later job with this id may not have been recorded");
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

test("logs and errors are shown without their colour codes", async () => {
  await cluster.createQueue("colours", { historyDetails: true });
  await cluster.submit("colours", ["a"]);
  const report = { log: base64("\u001b[1;31mERROR\u001b[0m no\u001b[m \u001b[38:5:2mluck"), durationMicros: 1 };
  await cluster.fail("colours", ["\u001b[31mError: broken\u001b[0m\n  at \u001b[2mmain"], { permanent: true, report });
  await tab.go("/queues/colours/packages/a");
  await tab.see(/^ERROR no luck$/, tab.card("Timeline"));
  await until(async () => (await cluster.nodes.run("history", "colours")).includes("broken"));
  for (const path of [
    "/queues/colours/packages/a",
    "/history/colours",
    "/packages?queue=colours&state=dead",
    "/failures?queue=colours",
  ]) {
    await tab.go(path);
    await tab.see("Error: broken");
    assert.doesNotMatch(await page.locator("main").textContent(), /u\{1b\}/, path);
  }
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

test("a schedule keeps and shows its owner, whose revocation suspends it, a route, an alert and dead letters", async () => {
  const admin = (cluster.token = randomUUID());
  await cluster.change("AuthService/EnableAuth", { token: admin });
  for (const queue of ["a/jobs", "a/alerts"]) await cluster.createQueue(queue);
  const allow = ["manage,submit:a/*", "subscribe:a.>"];
  cluster.token = (await cluster.change("AuthService/CreateToken", { name: "team-a", allow })).token;
  await createSchedule("a/report", "a/jobs");
  await cluster.change("RouteService/CreateRoute", { route: { name: "a/route", glob: "a.>", queue: "a/jobs" } });
  const alert = { name: "a/deep", queueDepth: { queue: "a/jobs", above: 5 }, queue: "a/alerts" };
  await cluster.change("AlertService/CreateAlert", { alert });
  await cluster.createQueue("a/source", { deadLetterQueue: "a/jobs" });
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
  await tab.button("Close").click();
  await page.getByRole("link", { name: /^queue a\/source.*Suspended: dead letters/ }).click();
  await tab.see("wharf token adopt team-a", page.locator(".notice", { hasText: "dead packages stay in this queue" }));
  assert.doesNotMatch(await page.locator("main").textContent(), /dead letters go to/);
  await cluster.submit("a/source", ["job"]);
  await cluster.fail("a/source", ["broken"]);
  assert.equal((await cluster.queue("a/source")).stats.dead, "1");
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
