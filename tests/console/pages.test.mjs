// Every page and its actions, against one three-node cluster. The tests run in order, and later ones use the queues
// of earlier ones.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { after, afterEach, before, test } from "node:test";
import { launchChromium, rendered } from "./support/chromium.mjs";
import { TestCluster, base64, until } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

const TRACEBACK = 'ValueError: no such user\nTraceback (most recent call last):\n  File "tasks.py", line 7, in send';

let cluster, browser, tab, page;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(), launchChromium()]);
  // A follower, which must forward changes and can lag behind them.
  tab = await Tab.open(browser, cluster.urls.get(((await cluster.leader()) % 3) + 1));
  page = tab.page;
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

async function search(text) {
  await page.getByRole("search").getByRole("textbox").fill(text);
  await page.keyboard.press("Enter");
}

test("a new cluster has empty states with commands to copy", async () => {
  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  await tab.go("/queues");
  await tab.button("Copy").click();
  await tab.see("Copied.");
  assert.equal(await page.evaluate(() => navigator.clipboard.readText()), "wharf queue create jobs");
  await tab.assertPresentable();
  for (const [path, text] of [
    ["/failures", "No dead or retrying packages"],
    ["/workers", "wharf work QUEUE"],
    ["/flow", "wharf route create"],
    ["/search?q=absent", "Nothing found"],
    ["/queues/absent", "Not found"],
    ["/queues/absent/packages/100%", "Not found"],
    ["/schedules/absent", "Not found"],
    ["/batches/absent", "This batch does not exist"],
    ["/workers/absent", "This session is closed"],
    ["/absent", "Page not found"],
  ]) {
    await tab.go(path);
    await tab.see(text);
  }
});

test("queues can be filtered, sorted, paused and resumed", async () => {
  for (const [name, ids] of Object.entries({ a: ["1", "2"], b: ["1", "2", "3"], c: ["1"] })) {
    await cluster.createQueue(`list/${name}`);
    await cluster.submit(`list/${name}`, ids);
  }
  await cluster.createQueue("other");
  await tab.go("/queues");
  await page.getByLabel("Filter by name").fill("LIST/");
  await tab.column("Queues", "Queue", ["list/b", "list/a", "list/c"]);
  await tab.column("Queues", "Drains in", Array(3).fill("Not draining"));
  await tab.link("Depth").click();
  await tab.column("Queues", "Depth", ["1", "2", "3"]);
  for (const header of [
    "Ready",
    "Scheduled",
    "Leased",
    "Dead",
    "Oldest",
    "In/s",
    "Done/s",
    "Fail/s",
    "Workers",
    "Drains in",
    "Queue",
  ]) {
    await tab.link(header, page.getByRole("table")).click();
    await page.locator("th[aria-sort]", { hasText: header }).waitFor();
    await rendered(page);
    assert.equal(await tab.row("Queues", "list/").count(), 3, header);
  }
  await page.reload();
  await tab.column("Queues", "Queue", ["list/a", "list/b", "list/c"]);

  await tab.button("Pause list/a").click();
  await tab.confirm("Pause");
  await tab.see("Paused", tab.row("Queues", "list/a"));
  assert.equal((await cluster.queue("list/a")).paused, true);
  await tab.assertPresentable();
  await tab.button("Resume list/a").click();
  await tab.button("Pause list/a").waitFor();
  assert.equal((await cluster.queue("list/a")).paused, false);
});

test("a live update keeps the focus and selection in a row that moves", async () => {
  await tab.go("/queues?q=list/");
  await tab.column("Queues", "Queue", ["list/b", "list/a", "list/c"]);
  await tab.link("list/c").focus();
  await tab.link("list/c").evaluate((link) => getSelection().selectAllChildren(link));
  await cluster.submit("list/c", ["2", "3", "4"]);
  await tab.column("Queues", "Queue", ["list/c", "list/b", "list/a"]);
  assert.deepEqual(await page.evaluate(() => [document.activeElement.textContent, `${getSelection()}`]), [
    "list/c",
    "list/c",
  ]);
});

test("a queue's page names the kinds that no worker takes", async () => {
  await cluster.createQueue("kinds");
  const kinds = ["mail", "mial", "<b>sms</b>", ""];
  await cluster.submit(
    "kinds",
    kinds.map((kind) => ({ kind })),
  );
  await cluster.lease("kinds", 1, { worker: "mailer", session: "mailer", kinds: ["mail"] });
  await tab.go("/queues/kinds");
  const notice = page.locator(".notice").filter({ hasText: "ready packages and no worker" });
  await tab.see(/^\(no kind\), <b>sms<\/b>, mial$/, notice);
  await tab.assertPresentable();
  await cluster.lease("kinds", 3);
  await notice.waitFor({ state: "detached" });
});

test("the settings form saves only what changed, and reports errors", async () => {
  await cluster.createQueue("settings", { maxPackages: 100, dedupWindow: "1.5s" });
  const { settings } = await cluster.queue("settings");
  await tab.go("/queues/settings");
  await tab.button("Edit settings").click();
  for (const [label, value, error] of [
    ["Lease", "soon", "Lease: enter a duration"],
    ["Dead-letter queue", "absent", "absent"],
  ]) {
    const before = await tab.dialog.getByLabel(label).inputValue();
    await tab.dialog.getByLabel(label).fill(value);
    await tab.button("Save").click();
    await tab.see(error, tab.dialog.getByRole("alert"));
    await tab.dialog.getByLabel(label).fill(before);
  }
  await tab.assertAccessible();
  const entered = {
    Lease: "2m",
    "Max backoff": "1h",
    "Max packages": "",
    "Max payload": "2 MiB",
    "Allowed kinds": "a, b",
    "Keep dead for": "30d",
  };
  for (const [label, value] of Object.entries(entered)) await tab.dialog.getByLabel(label).fill(value);
  await tab.dialog.getByLabel("History", { exact: true }).selectOption("ALL");
  await tab.dialog.getByLabel("Park backlog").selectOption("YES");
  await tab.confirm("Save");
  await tab.see("2MiB", tab.card("Settings"));
  delete settings.maxPackages;
  assert.deepEqual((await cluster.queue("settings")).settings, {
    ...settings,
    lease: "120s",
    backoff: { ...settings.backoff, max: "3600s" },
    maxPayload: "2097152",
    allowedKinds: { names: ["a", "b"] },
    history: "ALL",
    keepDead: "2592000s",
    parkBacklog: true,
  });

  await tab.button("Edit settings").click();
  await tab.fill({ "Keep dead for": "" });
  await tab.dialog.getByLabel("Park backlog").selectOption("NO");
  await tab.confirm("Save");
  const { keepDead, parkBacklog } = (await cluster.queue("settings")).settings;
  assert.deepEqual([keepDead, Boolean(parkBacklog)], [undefined, false]);

  await tab.button("Edit settings").click();
  await cluster.change("QueueService/UpdateQueue", { queue: { name: "settings", settings: { lease: "5s" } } });
  await tab.dialog.getByLabel("Lease").fill("9s");
  await tab.button("Save").click();
  await tab.see("This changed after the dialog opened");
  await tab.button("Back").click();
});

test("a test package can be submitted, explained and cancelled", async () => {
  await cluster.createQueue("trial", { requiredLabels: { names: ["tenant"] } });
  await tab.go("/queues/trial");
  await tab.button("Submit a package").click();
  await tab.dialog.getByLabel("Id", { exact: true }).fill("first");
  await tab.dialog.getByLabel("Payload").fill('{"name":"Zoë","n":9007199254740993}');
  await tab.button("Submit").click();
  await tab.see("tenant", tab.dialog.getByRole("alert"));
  await tab.dialog.getByLabel("Labels").fill("tenant=a=b");
  await tab.confirm("Submit");
  await tab.heading("first");
  await tab.see('{ "name": "Zoë", "n": 9007199254740993 }', tab.card("Payload"));
  await tab.see("No worker subscribes", tab.card("Explanation"));
  assert.deepEqual((await cluster.package("trial", "first")).labels, { tenant: "a=b" });

  await tab.button("Cancel package").click();
  await page.keyboard.press("Escape");
  assert.equal((await cluster.package("trial", "first")).state, "READY");
  await tab.button("Cancel package").click();
  await tab.dialog.getByLabel("Reason").fill("only a test");
  await tab.confirm("Cancel package");
  await tab.see("only a test", tab.card("Reason for cancelling"));
  assert.equal((await cluster.package("trial", "first")).state, "CANCELLED");
});

test("a package is found by id, with its attempts, traceback and result, and can be retried", async () => {
  await cluster.createQueue("mail", { maxAttempts: 2 });
  await cluster.submit("mail", [{ id: "welcome", payload: base64("hello"), labels: { tenant: "acme" } }]);
  for (const message of ["timeout\nin connect", TRACEBACK]) await cluster.fail("mail", [message], { retryDelay: "0s" });
  await search(" welcome ");
  await tab.heading("welcome");
  await tab.see('File "tasks.py", line 7', tab.card("Last error"));
  await tab.see("hello", tab.card("Payload"));
  const steps = (expected) =>
    until(async () => (await tab.card("Timeline").locator("strong").allTextContents()).join() === expected);
  await steps("Submitted,Failed,Failed,Dead");
  await tab.card("Timeline").locator("summary").first().click();
  await tab.assertPresentable();

  await tab.button("Retry").click();
  await tab.confirm("Retry");
  const [lease] = await cluster.lease("mail");
  await cluster.change("WorkerService/CompletePackage", { completion: { ...lease, result: base64("delivered") } });
  await tab.see("delivered", tab.card("Result"));
  await steps("Submitted,Failed,Failed,Completed");
  assert.ok(await tab.card("Timeline").getByText("timeout in connect").isVisible(), "the disclosure stays open");

  await cluster.change("PackageService/PurgePackages", { queue: "mail" });
  await until(async () => {
    const request = { queue: "mail", id: "welcome" };
    const { entries } = await cluster.call("PackageService/ListHistory", request, tab.nodeUrl);
    return entries[0]?.package.state === "COMPLETED";
  });
  await page.reload();
  await tab.see("This is its entry in the node's history");
  await tab.see("ValueError", tab.card("Timeline"));
});

test("binary and large payloads have a bounded preview and an exact download", async () => {
  const binary = Buffer.from(Array.from({ length: 2000 }, (_, index) => index % 256));
  await cluster.createQueue("blobs");
  await cluster.submit("blobs", [
    { id: "binary", payload: base64(binary), contentType: "text/html" },
    { id: "large", payload: base64(`a${"é".repeat(400_000)}`) },
  ]);
  await tab.go("/queues/blobs/packages/binary");
  await tab.see("0000 00 01 02 03");
  const [download] = await Promise.all([page.waitForEvent("download"), tab.button("Download").click()]);
  assert.deepEqual(await readFile(await download.path()), binary);
  await tab.go("/queues/blobs/packages/large");
  await tab.see("Showing the first 48 KiB");
  assert.match(await tab.card("Payload").locator("pre").textContent(), /^aé{24575}$/);
});

test("a queue lists its packages by state, one page at a time", async () => {
  const ids = Array.from({ length: 23 }, (_, index) => `p${index}`);
  await cluster.createQueue("paged");
  await cluster.submit("paged", [...ids, { id: "later", delay: "3600s" }]);
  await tab.go("/queues/paged?state=ready");
  await tab.column("Packages", "Id", ids.toReversed().slice(0, 20));
  await tab.see("23 matching packages");
  await tab.link("Reverse order").click();
  await tab.column("Packages", "Id", ids.slice(0, 20));
  await tab.link("Next page").click();
  await tab.column("Packages", "Id", ids.slice(20));
  await tab.button("Cancel all").click();
  await tab.confirm("Cancel 23 packages");
  await tab.link("Scheduled", tab.card("Packages")).click();
  await tab.column("Packages", "Id", ["later"]);
  await tab.assertPresentable();
  await search("p1");
  await tab.heading("p1");
  await search("1");
  await tab.column("Packages", "Queue", ["list/a", "list/b", "list/c"]);
  await tab.assertPresentable();
});

test("failures are grouped, and bulk actions apply to exactly the packages that they counted", async () => {
  await cluster.createQueue("dying");
  await cluster.submit("dying", ["a", "b", "c", "d", "late"]);
  await cluster.fail("dying", ["no row 17", "no row 18", "no row 19", TRACEBACK]);
  await tab.go("/failures?queue=dying");
  await tab.column("Failures", "Packages", ["3", "1"]);
  await tab.see("ValueError: no such user");
  await page.locator("summary", { hasText: "ValueError" }).click();
  await tab.assertPresentable();

  await tab.button("Purge", tab.row("Failures", "no row #")).click();
  await tab.see("3 packages", tab.dialog);
  await tab.assertAccessible();
  await cluster.fail("dying", ["no row 20"]);
  await tab.confirm("Purge 3 packages");
  await tab.column("Failures", "Packages", ["1", "1"]);
  assert.equal((await cluster.package("dying", "late")).state, "DEAD");

  await tab.button("Retry", tab.row("Failures", "ValueError")).click();
  await tab.confirm("Retry 1 package");
  assert.equal((await cluster.package("dying", "d")).state, "READY");
  await tab.button("Purge all dead").click();
  await tab.confirm("Purge 1 package");
  await tab.see("No dead or retrying packages");
});

test("a dead letter links to its origin, and returns there", async () => {
  await cluster.createQueue("shop/dead");
  await cluster.createQueue("shop/orders", { deadLetterQueue: "shop/dead" });
  await cluster.submit("shop/orders", ["eu/7"]);
  await cluster.fail("shop/orders", ["out of stock"]);
  await tab.go("/queues/shop%2Forders/packages/eu%2F7");
  await tab.see(/^eu\/7#/, tab.card("Details"));
  await tab.link("eu/7", tab.card("Details")).waitFor();
  await tab.see("out of stock", tab.card("Last error"));
  await tab.button("Retry").click();
  await tab.confirm("Retry 1 package");
  assert.equal((await cluster.queue("shop/orders")).stats.ready, "1");
});

test("a worker shows what it holds, and can be drained", async () => {
  await cluster.createQueue("busy");
  await cluster.submit("busy", ["held-1", "held-2"]);
  await cluster.lease("busy", 2, { worker: "crane", session: "crane/1", labels: { host: "dock" } });
  await tab.go("/workers?queue=busy");
  await tab.column("Workers", "Worker", ["crane"]);
  await tab.assertPresentable();
  await tab.link("crane").click();
  await tab.column("Packages", "Id", ["held-1", "held-2"]);
  await tab.see("host=dock");
  await tab.assertPresentable();
  await tab.button("Drain crane").click();
  await tab.confirm("Drain");
  await tab.see(/^Draining$/);
  assert.equal((await cluster.call("QueueService/ListWorkers", { queue: "busy" })).workers[0].status, "DRAINING");
});

test("the flow diagram connects routes, queues, dead-letter queues and alerts, even in a cycle", async () => {
  await cluster.createQueue("flow/dead");
  await cluster.createQueue("flow/in", { deadLetterQueue: "flow/dead" });
  await cluster.change("RouteService/CreateRoute", { route: { name: "news", glob: "news.>", queue: "flow/in" } });
  const alert = { name: "piling", queueDepth: { queue: "flow/dead", above: 5 }, queue: "flow/in" };
  await cluster.change("AlertService/CreateAlert", { alert });
  await tab.go("/flow");
  await tab.see("shop/orders");
  await page.getByLabel("Filter by name").fill("news");
  await page.getByText("shop/orders").waitFor({ state: "detached" });

  const nodes = await page
    .locator(".node")
    .evaluateAll((all) => all.sort((a, b) => a.offsetLeft - b.offsetLeft).map((node) => node.textContent));
  assert.deepEqual(
    nodes.map((text) => text.split("Leads to ")[1]),
    ["queue flow/in", "queue flow/dead", "alert piling", "queue flow/in"],
  );
  assert.equal(await page.locator("g.edge").count(), 4);
  await tab.assertPresentable();
  for (const [name, detail] of [
    [/^route news/, "news.>"],
    [/^alert piling/, "Over 5 ready"],
  ]) {
    await page.getByRole("button", { name }).click();
    await tab.see(detail, tab.dialog);
    await tab.button("Close").click();
  }
  await page.getByRole("link", { name: /^queue flow\/dead/ }).click();
  await tab.heading("flow/dead");
});

test("markup and control characters stay text, and any id works in a link", async () => {
  const markup = '<img src=x onerror="alert()"><script>alert()</script>';
  const id = `${markup}/../#?%41 &+\u202e${"x".repeat(150)}`;
  const shownId = id.replace("\u202e", "\\u{202e}");
  const queue = `${"n".repeat(200)}/${"q".repeat(200)}`;
  const assertOnlyText = async () => {
    await tab.see(markup);
    assert.equal(await page.locator("body script, main img, dialog img").count(), 0);
    assert.doesNotMatch(await page.locator("main").textContent(), /(?![\t\n])[\p{Cc}\p{Bidi_Control}]/u);
    await tab.assertFits();
  };
  await cluster.createQueue(queue);
  await cluster.submit(queue, [{ id, kind: markup, labels: { [markup]: markup }, payload: base64(markup) }, "held"]);
  await cluster.fail(queue, [`${markup}\u001b[2J\n${markup}`]);
  await cluster.lease(queue, 1, { worker: markup, session: id, labels: { [markup]: markup } });

  await search(id);
  await tab.heading(shownId);
  await page.reload();
  await tab.see(`${markup}=${markup}`, tab.card("Details"));
  await tab.see(`${markup}\\u{1b}[2J`, tab.card("Last error"));
  await tab.see(markup, tab.card("Payload"));
  await assertOnlyText();
  await tab.go(`/queues/${queue}?state=dead`);
  await tab.column("Packages", "Id", [shownId]);
  await assertOnlyText();
  await tab.link(markup, tab.card("Workers")).click();
  await tab.heading(markup);
  await assertOnlyText();
  await tab.go(`/failures?queue=${queue}`);
  await page.locator("summary", { hasText: "<img src=x" }).click();
  await tab.button("Purge").click();
  await tab.button("Purge 1 package").waitFor();
  await assertOnlyText();
  await tab.button("Back").click();
});

test("the keyboard reaches pages, rows, search and dialogs", async () => {
  await tab.go("/");
  for (const [key, title] of Object.entries({
    p: "Packages",
    f: "Failures",
    w: "Workers",
    s: "Schedules",
    b: "Batches",
    h: "History",
    l: "Flow",
    o: "Overview",
    q: "Queues",
  })) {
    await page.keyboard.type(`g${key}`);
    await tab.heading(title);
  }
  await page.keyboard.press("Tab");
  await page.keyboard.type("list/");
  await tab.column("Queues", "Queue", ["list/c", "list/b", "list/a"]);
  await page.keyboard.press("Tab");
  await page.keyboard.type("jjjk");
  await page.keyboard.press("Enter");
  await tab.heading("list/b");
  await page.keyboard.press("?");
  await tab.see("Keyboard shortcuts", tab.dialog);
  await page.keyboard.press("Escape");
  await page.locator("dialog").waitFor({ state: "detached" });
  await page.keyboard.type("/later\n");
  await tab.heading("later");
  await page.goBack();
  await tab.heading("list/b");
});

test("the chosen theme overrides the system's and is remembered", async () => {
  const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
  await tab.go("/workers");
  const light = await background();
  await page.emulateMedia({ colorScheme: "dark" });
  assert.notEqual(await background(), light);
  await tab.button("Theme: system").click();
  await page.reload();
  await tab.button("Theme: light").waitFor();
  assert.equal(await background(), light);
  await tab.button("Theme: light").click();
  await tab.button("Theme: dark").click();
});

test("the overview shows health, nodes, lag and charts", async () => {
  await cluster.createQueue("charted");
  await cluster.submit(
    "charted",
    Array.from({ length: 777 }, (_, index) => `${index}`),
  );
  await tab.go("/");
  await tab.see("Healthy");
  await tab.see("Leader", tab.card("Nodes"));
  await tab.column("Nodes", "Lag (entries)", ["0", "0", "0"]);
  const { leader } = await cluster.call("ClusterService/GetStatus", {}, tab.nodeUrl);
  await cluster.change("MemberService/SetPriority", { node: leader, priority: 7 });
  const priorities = ["1", "2", "3"].map((node) => (node === leader ? "7" : "0"));
  await tab.column("Nodes", "Priority", priorities);
  await cluster.change("MemberService/SetPriority", { node: leader, priority: 0 });
  await tab.see("777", tab.row("Queues", "charted"));
  for (const name of ["Throughput", "Backlog", "Failures"]) await tab.card(name).getByRole("slider").waitFor();
  await tab.assertPresentable();

  await until(async () => {
    const { samples } = await cluster.call("InspectService/GetActivity", { queue: "charted" }, tab.nodeUrl);
    return samples.length > 1 && samples.at(-1).ready === "777";
  });
  await tab.link("charted").click();
  await tab.see("Ready 777", tab.card("Backlog"));
  const plot = tab.card("Backlog").getByRole("slider");
  await plot.press("Home");
  assert.equal(await plot.getAttribute("aria-valuenow"), "0");
  const { width } = await plot.boundingBox();
  await plot.hover({ position: { x: width - 1, y: 10 } });
  await tab.see("Ready 777", tab.card("Backlog"));
  await tab.see(/^at \d\d:\d\d:\d\d UTC/, tab.card("Backlog"));
});

test("everything works under a reverse proxy's sub-path", async () => {
  const proxied = await Tab.open(browser, cluster.url, { proxied: true });
  await proxied.go("/queues/list%2Fa");
  await proxied.button("Pause list/a").click();
  await proxied.confirm("Pause");
  await proxied.link("2", proxied.card("Packages")).click();
  await proxied.see("is paused", proxied.card("Explanation"));
  assert.match(proxied.page.url(), /\/wharf\/#\/queues\/list%2Fa\/packages\/2$/);
  proxied.assertNoProblems();
  await proxied.page.close();
});

test("a hidden tab makes no requests", async () => {
  const other = await Tab.open(browser, cluster.url);
  await other.page.clock.install();
  await other.go("/");
  await other.page.evaluate(() => {
    const { fetch } = window;
    window.requests = 0;
    window.fetch = (...args) => ++window.requests && fetch(...args);
    Object.defineProperty(document, "hidden", { value: true, configurable: true });
  });
  await other.page.clock.fastForward("01:00");
  assert.equal(await other.page.evaluate(() => window.requests), 0);
  await cluster.submit("charted", ["while hidden"]);
  await other.page.evaluate(() => delete document.hidden && document.dispatchEvent(new Event("visibilitychange")));
  await other.see("778", other.row("Queues", "charted"));
  await other.page.close();
});

test("a large cluster has pages of queues, and a bounded diagram that a filter can search", async () => {
  const names = Array.from({ length: 160 }, (_, index) => `many/${1000 + index}`);
  const queues = [{ name: "sink" }, ...names.map((name) => ({ name, settings: { deadLetterQueue: "sink" } }))];
  const routes = names.map((queue) => ({ name: `to-${queue}`, exact: "many", queue }));
  await cluster.change("TopologyService/ApplyTopology", { topology: { queues, routes } });
  await tab.go("/queues?q=many&sort=name&page=3");
  await tab.link("Next page").click();
  await tab.column("Queues", "Queue", names.slice(150));

  await tab.go("/flow");
  await tab.see("This is only part of the cluster");
  const boxes = await page
    .locator(".node")
    .evaluateAll((all) => all.map((node) => node.getBoundingClientRect().toJSON()));
  const overlap = (a, b) => a !== b && a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  assert.equal(boxes.length, 150);
  assert.ok(!boxes.some((a) => boxes.some((b) => overlap(a, b))));
  await page.getByLabel("Filter by name").fill("1159");
  await page.getByRole("link", { name: /^queue many\/1159.*Leads to queue sink/ }).waitFor();
  assert.equal(await page.locator(".node").count(), 3);
});
