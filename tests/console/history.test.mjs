// What a job did: searches of the history, logs and Submit again. The tests share one node and run in order.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, base64, until } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

/** Records everything, and removes a package from its queue as soon as it has finished. */
const FORGETFUL = { historyDetails: true, keepFinishedCount: 0, dedupWindow: "0s" };
const MARKUP = '<img src=x onerror="alert(1)"><script>alert(2)</script>';
const PAYLOAD = '{"customer":4142,"template":"welcome"}';
const REASON = "WARNING not sending: customer 4142 has unsubscribed";
const TRACEBACK =
  'Traceback (most recent call last):\n  File "mail.py", line 7, in send\n    smtp()\nTimeoutError: smtp';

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

const report = (log, seconds = 1, more = {}) => ({ log: base64(log), durationMicros: seconds * 1e6, ...more });

/** Waits until the history has a change. */
const recorded = (queue, { revision }) =>
  until(async () => {
    const { coveredRevision } = await cluster.call("PackageService/ListHistory", { queue, pageSize: 1 });
    return Number(coveredRevision) >= Number(revision);
  });

async function complete(queue, runReport, lease) {
  const completion = { ...(lease ?? (await cluster.lease(queue))[0]), report: runReport };
  await recorded(queue, await cluster.change("WorkerService/CompletePackage", { completion }));
}

const logs = () => tab.card("Timeline").locator(".log pre").allTextContents();

/** Confirms the submit form, and returns the new package. */
async function submitCopy(queue) {
  const id = await tab.dialog.getByLabel("Id", { exact: true }).inputValue();
  await tab.confirm("Submit");
  await tab.heading(id);
  return cluster.package(queue, id);
}

/** Changes the responses of an RPC. */
const rewrite = (method, change) =>
  page.route(`**/${method}`, async (route) => route.fulfill({ json: change(await (await route.fetch()).json()) }));

test("why did this customer get no email on Tuesday?", async () => {
  await cluster.createQueue("mail", FORGETFUL);
  const labels = { tenant: "acme", "wharf.traceparent": `00-${"1".repeat(32)}-${"2".repeat(16)}-01` };
  const fields = { kind: "welcome", payload: base64(PAYLOAD), contentType: "application/json", priority: 7 };
  await cluster.submit("mail", [{ id: "welcome-7", labels, ...fields }]);
  await cluster.fail("mail", [TRACEBACK], { retryDelay: "0s", report: report("INFO connecting\n", 30) });
  await complete("mail", report(`${REASON}\n`, 1.5));
  await cluster.submit("mail", [{ id: "receipt-8", kind: "receipt", payload: base64('{"customer":977}') }]);
  await complete("mail", report("INFO sent to customer 977\n"));

  await tab.go("/queues/mail");
  await tab.link("Search history").click();
  await tab.column("History", "Id", ["receipt-8", "welcome-7"]);
  await page.getByLabel("Payload contains").fill("4142");
  await tab.column("History", "Id", ["welcome-7"]);
  await page.reload();
  await tab.column("History", "Kind", ["welcome"]);
  await tab.column("History", "Last run", ["1.5s"]);
  await tab.see(/Searched 2 jobs on node 1, back to \d{4}-/);
  await tab.assertPresentable();

  await tab.link("welcome-7").click();
  await tab.see("The queue no longer stores this package");
  for (const text of [REASON, "ran for 30s", "ran for 1.5s"]) await tab.see(text, tab.card("Timeline"));
  assert.deepEqual(await logs(), ["INFO connecting\n", `${REASON}\n`]);
  assert.equal(await tab.card("Timeline").locator("summary").textContent(), "TimeoutError: smtp");
  await tab.see('"customer": 4142', tab.card("Payload"));
  await tab.assertPresentable();

  await tab.button("Submit again").click();
  assert.equal(await tab.dialog.getByLabel("Payload").inputValue(), PAYLOAD);
  await tab.assertPresentable();
  const { id, state, kind, payload, contentType, priority, labels: copied } = await submitCopy("mail");
  assert.notEqual(id, "welcome-7");
  assert.deepEqual({ kind, payload, contentType, priority }, fields);
  assert.deepEqual([state, copied], ["READY", { tenant: "acme" }]);
});

test("every condition of a search is in the URL", async () => {
  await cluster.fail("mail", [TRACEBACK]);
  const [dead] = await until(async () => {
    const { entries } = await cluster.call("HistoryService/SearchHistory", { queue: "mail", states: ["DEAD"] });
    return entries.length > 0 && entries.map((entry) => entry.package);
  });
  for (const [query, ids] of [
    ["state=dead", [dead.id]],
    ["kind=receipt", ["receipt-8"]],
    ["labels=tenant%3Dacme&state=completed", ["welcome-7"]],
    [`since=${dead.finishTime}`, [dead.id]],
    [`until=${dead.finishTime}`, ["receipt-8", "welcome-7"]],
  ]) {
    await tab.go(`/history/mail?${query}`);
    await tab.column("History", "Id", ids);
  }
  await tab.go("/history/mail?state=dead");
  await tab.column("History", "Last error", ["TimeoutError: smtp"]);
  await tab.go("/history/mail?since=Tuesday");
  await tab.see("is not a date and time");

  await tab.go("/search?q=977");
  await tab.link("payloads that contain it").click();
  await tab.see("Every job, with its payload and logs", tab.row("Queues", "mail"));
  await tab.assertPresentable();
  await tab.link("mail").click();
  await tab.column("History", "Id", ["receipt-8"]);
});

test("a search compares whole fields, in one queue or in all", async () => {
  await cluster.createQueue("invoices");
  const payloads = { match: { order: { customer: 4142 } }, longer: { customer: 41420 }, other: { order: 4142 } };
  await cluster.submit(
    "invoices",
    Object.entries(payloads).map(([id, payload]) => ({ id, payload: base64(JSON.stringify(payload)) })),
  );
  await tab.go("/history/invoices");
  await page.getByLabel("Payload fields").fill("customer=4142");
  await tab.column("History", "Id", ["match"]);
  await tab.link("Search all queues").click();
  await tab.heading("History of all queues");
  await tab.column("History", "Queue", ["invoices", "mail", "mail"]); // the second is the copy
  assert.doesNotMatch(await page.locator("main").textContent(), /left out|back to/);
  await tab.assertPresentable();
  await page.getByLabel("Payload fields").fill("order.customer=4142");
  await tab.column("History", "Id", ["match"]);
  await page.getByLabel("Payload fields").fill("customer");
  await tab.see("Payload fields: write");

  await tab.go("/history?id=longer");
  await tab.link("Search all queues").click();
  await tab.heading("History of all queues");
  assert.equal(await page.getByLabel("Id", { exact: true }).inputValue(), "longer");
});

test("attempts have their real numbers, and a notice names the missing ones", async () => {
  await cluster.createQueue("late", { history: "NONE", maxAttempts: 9 });
  await cluster.submit("late", ["job"]);
  for (const message of ["first", "second"]) await cluster.fail("late", [message], { retryDelay: "0s" });
  const queue = { name: "late", settings: { historyDetails: true, history: "ALL" } };
  await cluster.change("QueueService/UpdateQueue", { queue, updateMask: "settings.historyDetails,settings.history" });
  await cluster.fail("late", ["third"], { retryDelay: "0s" });
  await complete("late", report("done"));
  await tab.go("/queues/late/packages/job");
  for (const text of ["Attempts 1 to 2 are not in the history", "Attempt 3 on tester", "Attempt 4 on tester"])
    await tab.see(text, tab.card("Timeline"));
  await tab.assertPresentable();

  // Earlier releases have recorded no numbers.
  await rewrite("GetJobHistory", ({ jobs: [job], ...response }) => {
    job.runs[0].attempt.number = 0;
    return { ...response, jobs: [job] };
  });
  await page.reload();
  await tab.see(/^On tester/, tab.card("Timeline"));
  assert.doesNotMatch(await tab.card("Timeline").textContent(), /not in the history/);
});

test("tables show the error that the handler threw, and not its cause", async () => {
  const frames = "\n    at send (/app/worker.cjs:3:9)\n    at Attempt.start (/app/node_modules/wharf/attempt.js:70:9)";
  await cluster.createQueue("receipts", { historyDetails: true });
  await cluster.submit("receipts", ["job"]);
  await cluster.fail("receipts", [`Error: no receipt${frames}\nCaused by: Error: Not Found${frames}`]);
  await tab.go("/history/receipts?state=dead");
  await tab.column("History", "Last error", ["Error: no receipt"]);
  await tab.go("/packages?queue=receipts&state=dead");
  await tab.column("Packages", "Last error", ["Error: no receipt"]);
  await tab.go("/queues/receipts/packages/job");
  await tab.card("Timeline").locator("summary", { hasText: "Error: no receipt" }).waitFor();
});

test("a retrying job shows the logs of its earlier attempts, and says what is missing", async () => {
  await cluster.createQueue("sync", { historyDetails: true, maxAttempts: 9 });
  await cluster.submit("sync", ["job"]);
  await cluster.fail("sync", ["first"], { retryDelay: "0s", report: report("the end", 1, { droppedLogBytes: 2048 }) });
  await cluster.fail("sync", ["second"], { retryDelay: "0s" });
  await cluster.fail("sync", ["third"], { retryDelay: "0s", report: report("") });
  const [lease] = await cluster.lease("sync");
  await tab.go("/queues/sync/packages/job");
  for (const text of [
    "The first 2 KiB of this log were dropped",
    "it does not capture logs",
    "The handler logged nothing",
    "The log of the current attempt appears when it ends",
  ])
    await tab.see(text, tab.card("Timeline"));
  await complete("sync", report("done at last"), lease);
  await tab.see("done at last");
  assert.deepEqual(await logs(), ["the end", "done at last"]);

  await cluster.submit("sync", [{ id: "large", payload: base64("x".repeat(65 * 1024)) }]);
  await complete("sync");
  await tab.go("/queues/sync/packages/large");
  await tab.see("larger than 64 KiB", tab.card("Payload"));
  await tab.button("Submit again").click();
  await tab.see("payload is not available", tab.dialog);
  await tab.button("Back").click();
});

test("a queue without the setting says how to switch it on", async () => {
  await cluster.createQueue("plain", { history: "ALL" });
  await cluster.submit("plain", [{ id: "job", payload: base64("hello") }]);
  await complete("plain", { durationMicros: 250_000 });
  await tab.go("/history/plain?contains=hello");
  for (const text of [
    "No matching jobs",
    "1 job had no payload to search",
    "wharf queue update plain --history-details",
  ])
    await tab.see(text);
  await tab.assertPresentable();
  await tab.go("/queues/plain/packages/job");
  await tab.see("ran for 250ms");
  await tab.see("did not have History details", tab.card("Payload"));
  await tab.link("queue's settings").click();
  await tab.button("Edit settings").click();
  await tab.see("even after a purge", tab.dialog);
  await tab.dialog.getByLabel("History details").selectOption("YES");
  await tab.confirm("Save");
  await tab.see("even after a purge", tab.card("Settings"));
  assert.equal((await cluster.queue("plain")).settings.historyDetails, true);
});

test("each job that has had an id shows only its own payload and lines", async () => {
  await cluster.createQueue("nightly", FORGETFUL);
  const submit = (day) =>
    until(async () => {
      const packages = [{ queue: "nightly", id: "report", payload: base64(`for ${day}`) }];
      const [result] = (await cluster.change("PackageService/Submit", { packages })).results;
      return !result.error;
    });
  for (const day of ["Monday", "Tuesday"]) {
    await submit(day);
    await complete("nightly", report(`ran on ${day}`));
  }
  await submit("Wednesday");
  await cluster.fail("nightly", ["busy"], { retryDelay: "3600s", report: report("ran on Wednesday") });
  for (const day of ["Monday", "Tuesday", "Wednesday"]) {
    await tab.go(`/history/nightly?contains=${day}`);
    await tab.link("report").click();
    await tab.see(`ran on ${day}`);
    await tab.see(`for ${day}`, tab.card("Payload"));
    assert.deepEqual(await logs(), [`ran on ${day}`]);
  }
  await tab.go("/queues/nightly/packages/report?created=2020-01-01T00:00:00Z");
  await tab.see("neither in its queue nor in this node's history");
});

test("a dead letter shows its job's logs, and its binary payload is submitted to the original queue", async () => {
  const payload = base64([0, 255, 13, 10, 128]);
  await cluster.createQueue("dead", FORGETFUL);
  await cluster.createQueue("images", { historyDetails: true, deadLetterQueue: "dead" });
  await cluster.submit("images", [{ id: "resize", payload, groupKey: "acme", labels: { size: "small" } }]);
  await cluster.fail("images", ["bad header"], { permanent: true, report: report("not a PNG") });
  await tab.go("/history/images?state=dead");
  await until(async () => (await cluster.call("PackageService/ListHistory", { queue: "images" })).entries.length > 0);
  await tab.button("Refresh").click();
  await tab.link("resize").click();
  await tab.see("waits as a dead letter");
  await tab.see("not a PNG", tab.card("Timeline"));
  await tab.button("Submit again").click();
  const copy = await submitCopy("images");
  assert.deepEqual([copy.payload, copy.groupKey, copy.labels], [payload, "acme", { size: "small" }]);

  await complete("dead", report("archived"));
  await tab.go("/history/dead");
  await tab.row("History", "resize").getByRole("link").click();
  await tab.see("archived");
  assert.deepEqual(await logs(), ["not a PNG", "archived"]);
});

test("markup in logs and payloads stays text", async () => {
  await cluster.createQueue("markup", FORGETFUL);
  await cluster.submit("markup", [{ id: MARKUP, kind: MARKUP, payload: base64(MARKUP), contentType: "text/html" }]);
  await complete("markup", report(`${MARKUP}\u001b[2J\u202e`));
  const assertNoElements = async () =>
    assert.equal(await page.locator(":is(main, dialog) :is(img, script)").count(), 0);
  await tab.go(`/history/markup?contains=${encodeURIComponent(MARKUP)}`);
  await tab.column("History", "Kind", [MARKUP]);
  await assertNoElements();
  await tab.link(MARKUP).click();
  await tab.see(MARKUP, tab.card("Payload"));
  assert.deepEqual(await logs(), [`${MARKUP}\\u{1b}[2J\\u{202e}`]);
  await tab.button("Submit again").click();
  assert.equal(await tab.dialog.getByLabel("Payload").inputValue(), MARKUP);
  await assertNoElements();
  await tab.button("Back").click();
});

test("a search continues through empty pages up to a limit, and then offers more", async () => {
  const emptyPages = 12;
  await page.route("**/SearchHistory", async (route) => {
    const request = route.request().postDataJSON();
    const number = Number(request.pageToken);
    if (number === emptyPages) return route.continue({ postData: JSON.stringify({ ...request, pageToken: "" }) });
    const coverage = { examined: "50000", withoutPayload: "2", oldestTime: `${2020 - number}-06-15T12:00:00Z` };
    return route.fulfill({ json: { entries: [], gaps: [], node: "1", nextPageToken: `${number + 1}`, ...coverage } });
  });
  await tab.go("/history/mail?contains=977");
  for (const text of ["No matches so far", "20 jobs had no payload", "500,000 jobs on node 1, back to 2011-06-"])
    await tab.see(text);
  await tab.link("Search further back").click();
  await tab.column("History", "Id", ["receipt-8"]);
  assert.equal(await tab.link("Search further back").count(), 0);
});

test("gaps are reported in a search and on a job's page", async () => {
  const gaps = [{ fromRevision: "5", toRevision: "9", time: "2020-06-15T12:00:00Z" }];
  await rewrite("SearchHistory", (response) => ({ ...response, gaps }));
  await rewrite("GetJobHistory", ({ jobs: [job], ...response }) => {
    const runs = job.runs.map((run) => ({ ...run, log: "", logOmission: "IN_GAP" }));
    return { ...response, jobs: [{ ...job, runs, gaps, payloadOmission: "IN_GAP" }] };
  });
  await tab.go("/history/mail?kind=receipt");
  await tab.see("Jobs that finished in a gap are missing");
  await tab.link("receipt-8").click();
  await tab.see("Attempts that ended in a gap are missing");
  for (const card of ["Timeline", "Payload"]) await tab.see("recording had fallen behind", tab.card(card));
});

test("without read-payload, jobs show their durations and name the missing permission", async () => {
  cluster.token = randomUUID();
  await cluster.change("AuthService/EnableAuth", { token: cluster.token });
  const { token } = await cluster.change("AuthService/CreateToken", { name: "viewer", allow: ["read:*"] });
  await page.goto(`${tab.url}#/sign-in`);
  await page.getByLabel("Token").fill(token);
  await Promise.all([page.waitForEvent("load"), tab.button("Sign in").click()]);

  await tab.go("/history/mail?contains=4142");
  await tab.see("Searching payloads needs the permission read-payload");
  await tab.button("Clear").click();
  await tab.link("welcome-7").click();
  for (const text of ["ran for 30s", "ran for 1.5s", "lacks the permission read-payload"])
    await tab.see(text, tab.card("Timeline"));
  await tab.see("lacks the permission read-payload", tab.card("Payload"));
  assert.doesNotMatch(await page.locator("main").textContent(), /unsubscribed|template|Submit again/);

  await tab.go("/queues/nightly/packages/report");
  for (const text of ["ran for 1s", "lacks the permission read-payload"]) await tab.see(text, tab.card("Timeline"));
  await tab.link("All jobs with this id").click();
  await tab.column("History", "Id", ["report", "report", "report"]);
  await tab.link("report").last().click();
  await tab.see("This is its entry in the node's history");
  assert.deepEqual(await tab.card("Timeline").locator("strong").allTextContents(), ["Submitted", "Completed"]);
});

test("a search of all queues says that it has left some out", async () => {
  await tab.go("/history/*?fields=customer%3D4142");
  await tab.see("Searching payloads needs the permission read-payload.");

  const allow = ["read:*", "read-payload:invoices"];
  const { token } = await cluster.change("AuthService/CreateToken", { name: "billing", allow });
  await page.goto(`${tab.url}#/sign-in`);
  await page.getByLabel("Token").fill(token);
  await Promise.all([page.waitForEvent("load"), tab.button("Sign in").click()]);
  await tab.go("/history/*?fields=customer%3D4142");
  await tab.column("History", "Id", ["match"]);
  for (const text of ["Some queues were left out", "lacks the permission read-payload for them"]) await tab.see(text);
  await tab.assertPresentable();
});
