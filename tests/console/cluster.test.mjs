// Authentication, and then the loss of one node after another. The tests share a cluster and run in order.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before, test } from "node:test";
import { launchChromium, rendered } from "./support/chromium.mjs";
import { TestCluster, base64, until } from "./support/cluster.mjs";
import { TIMEOUT_MS, Tab } from "./support/console.mjs";

const ACTIONS = /^(Pause|Resume|Edit settings|Submit|Retry|Roll back|Purge|Cancel|Drain|Run|Send)/;

let cluster, browser, tab, page, serving;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(), launchChromium()]);
  for (const queue of ["mail", "shop/orders"]) {
    await cluster.createQueue(queue);
    await cluster.submit(queue, ["dead", "held", { id: "waiting", payload: base64("private text") }]);
    await cluster.fail(queue, ["broken"]);
    await cluster.lease(queue);
  }
  cluster.token = randomUUID();
  await cluster.change("AuthService/EnableAuth", { token: cluster.token });
  serving = ((await cluster.leader()) % 3) + 1;
  tab = await Tab.open(browser, cluster.urls.get(serving));
  page = tab.page;
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

const createToken = async (name, ...allow) => (await cluster.change("AuthService/CreateToken", { name, allow })).token;

async function enter(token) {
  await page.getByLabel("Token").fill(token);
  await tab.button("Sign in").click();
}

async function signIn(token) {
  await enter(token);
  await tab.button("Sign out").waitFor();
  await rendered(page);
}

async function signOut() {
  await tab.button("Sign out").click();
  await tab.heading("Sign in");
}

async function actionsOn(path) {
  await tab.go(path);
  const buttons = page.getByRole("button", { name: ACTIONS });
  return buttons.evaluateAll((all) => all.map((button) => button.ariaLabel ?? button.textContent));
}

test("signing in rejects a bad token, keeps the deep link, and stores the token in the tab only", async () => {
  const token = await createToken("first", "read:*");
  await page.goto(`${tab.url}#/queues/mail`);
  await enter("not-a-token-of-this-cluster");
  await page.getByRole("alert").waitFor();
  await tab.assertAccessible();
  await tab.assertFits();
  await signIn(token);
  await tab.heading("mail");
  assert.ok(!JSON.stringify([page.url(), await page.context().storageState()]).includes(token));
  await signOut();
  assert.equal(await page.evaluate(() => sessionStorage.length), 0);
});

test("the sign-in form warns about plain HTTP beyond loopback", async () => {
  assert.equal(await page.getByText("not encrypted").count(), 0);
  // The browser never looks this host up: every request is answered from the test's own node.
  const remote = await browser.newPage();
  remote.setDefaultTimeout(TIMEOUT_MS);
  await remote.route("**", async (route) => {
    const response = await fetch(tab.url + new URL(route.request().url()).pathname.slice(1));
    await route.fulfill({
      status: response.status,
      contentType: response.headers.get("content-type") ?? "",
      body: await response.text(),
    });
  });
  await remote.goto("http://console.invalid/#/sign-in");
  await remote.getByText("This connection is not encrypted").waitFor();
  await remote.close();
});

test("a read-only token sees every page, but no actions and no payloads, until it is revoked", async () => {
  await signIn(await createToken("viewer", "read:*"));
  for (const [path, text] of [
    ["/", "Leader"],
    ["/queues", "shop/orders"],
    ["/queues/mail", "waiting"],
    ["/queues/mail/packages/dead", "broken"],
    ["/failures?queue=mail", "broken"],
    ["/packages", "waiting"],
    ["/workers", "tester"],
    ["/workers/session%20of%20mail", "held"],
    ["/flow", "Nothing is connected yet"],
    ["/queues/mail/packages/waiting", "lacks the permission read-payload"],
  ]) {
    assert.deepEqual(await actionsOn(path), [], path);
    await tab.see(text);
  }
  assert.ok(!(await page.content()).includes("private text"));
  await cluster.change("AuthService/RevokeToken", { name: "viewer" });
  await tab.see("Your token is no longer valid");
});

test("a token is offered actions only on the queues that its patterns match", async () => {
  await signIn(await createToken("shop", "read:*", "manage:s*p/*s", "submit,read-payload:default/*"));
  assert.deepEqual(await actionsOn("/queues"), ["Pause shop/orders"]);
  assert.deepEqual(await actionsOn("/queues/mail"), ["Submit a package"]);
  assert.deepEqual(await actionsOn("/queues/shop%2Forders"), [
    "Pause shop/orders",
    "Edit settings",
    "Cancel all",
    "Purge all",
    "Drain tester",
  ]);
  assert.deepEqual(await actionsOn("/failures"), [
    "Retry all dead",
    "Roll back all dead",
    "Purge all dead",
    "Retry",
    "Roll back",
    "Purge",
  ]);
  assert.deepEqual(await actionsOn("/queues/shop%2Forders/packages/waiting"), [
    "Send signal",
    "Send message",
    "Cancel package",
  ]);
  await tab.see("lacks the permission read-payload");
  assert.deepEqual(await actionsOn("/queues/mail/packages/waiting"), ["Submit again"]);
  await tab.see("private text");
  await signOut();

  await signIn(await createToken("narrow", "read:shop/*"));
  await tab.see("Permission denied");
  await tab.go("/queues");
  await tab.column("Queues", "Queue", ["shop/orders"]);
  await signOut();
  await signIn(await createToken("producer", "submit:*"));
  await tab.heading("No access");
  await signOut();
});

/** Makes the node that serves the console a follower, and returns the leader. */
const otherLeader = () =>
  until(async () => {
    const leader = await cluster.leader();
    if (leader === serving) await cluster.call("ClusterService/TransferLeadership");
    return leader !== serving && leader;
  });

test("a follower shows an exhausted submit rate, which only the leader knows", async () => {
  await signIn(cluster.token);
  await otherLeader();
  const pattern = "limited/*";
  await cluster.createQueue("limited/jobs");
  await cluster.change("QuotaService/SetQuota", { quota: { pattern } });
  await cluster.change("CapacityService/UpdateQuotaPolicy", { pattern, submitRate: { count: 1, period: "3600s" } });
  await cluster.submit("limited/jobs", ["only"]);
  await tab.go("/");
  await tab.see("refuses submits that exceed its rate");
  await cluster.change("QueueService/DeleteQueue", { name: "limited/jobs", force: true });
  await cluster.change("QuotaService/DeleteQuota", { pattern });
});

test("a submit through a follower during a failover creates one package", async () => {
  await cluster.createQueue("failover");
  await tab.go("/queues/failover");
  await tab.button("Submit a package").click();
  const id = await tab.dialog.getByLabel("Id", { exact: true }).inputValue();
  const killed = await otherLeader();
  const url = cluster.urls.get(killed);
  // The leader dies after the click, so the follower gets the request before it can know of another.
  await page.route("**/Submit", (route) => cluster.kill(killed).then(() => route.continue()), { times: 1 });
  await tab.button("Submit", tab.dialog).click();
  await page.waitForFunction(() => document.querySelector("dialog [role=alert]")?.textContent !== "");
  if (await tab.dialog.count()) {
    await tab.see(/may (still )?have been applied|nothing was applied/i, tab.dialog);
    await cluster.leader();
    await tab.confirm("Submit");
  }
  await tab.heading(id);
  assert.equal((await cluster.queue("failover")).stats.ready, "1");

  await cluster.change("QueueService/DeleteQueue", { name: "failover", force: true });
  cluster.nodes.start(killed);
  cluster.urls.set(killed, url);
  await tab.go("/");
  await tab.see("Healthy");
});

test("live updates and actions continue after the leader is killed", async () => {
  await tab.go("/");
  await tab.column("Queues", "Ready", ["1", "1"]);
  const killed = await otherLeader();
  await cluster.kill(killed);
  const leader = await cluster.leader();
  await tab.see(`Node ${killed} is unreachable`);
  await tab.see("Leader", tab.row("Nodes", `Node ${leader}`));
  await tab.see("Degraded");
  await cluster.submit("mail", ["after the failover"]);
  await tab.column("Queues", "Ready", ["2", "1"]);
  await tab.go("/queues");
  await tab.button("Pause mail").click();
  await tab.confirm("Pause");
  await tab.button("Resume mail").waitFor();
});

test("without a quorum, pages say so and show the last known state", async () => {
  await cluster.change("QuotaService/SetQuota", { quota: { pattern: "shop/*", maxPackages: 1 } });
  await cluster.kill([...cluster.urls.keys()].find((node) => node !== serving));
  await tab.see("No quorum", page.getByRole("alert"));
  await page.reload();
  await tab.see(`the last known state of node ${serving}`);
  await tab.column("Queues", "Ready", ["2", "1"]);
  await tab.column("Quotas", "Status", ["Exhausted: packages"]);
  await tab.go("/queues/mail/packages/waiting");
  await tab.see("private text");
  await tab.see("The explanation needs the leader");
  await tab.go("/");
  await tab.see("Unavailable");
  await tab.see(/NO_QUORUM.*Remedy: \w+/, tab.card("Alarms"));
  await tab.assertAccessible();
  await tab.assertFits();
});

test("when its own node dies, the console keeps its data, links to the others and reconnects", async () => {
  await tab.go("/queues");
  await cluster.kill(serving);
  await tab.see(`Node ${serving} is not answering`);
  await tab.column("Queues", "Ready", ["2", "1"]);
  const links = await page
    .getByRole("alert")
    .getByRole("link")
    .evaluateAll((all) => all.map((link) => link.hash));
  assert.deepEqual(links, ["#/queues", "#/queues"]);
  for (const node of [1, 2, 3]) cluster.nodes.start(node);
  await tab.see(`Live · node ${serving}`);
  await page.getByText("is not answering").waitFor({ state: "detached" });
});
