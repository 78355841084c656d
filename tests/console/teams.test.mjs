// Quotas and references. The tests share one node and run in order.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, afterEach, before, test } from "node:test";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, base64, until } from "./support/cluster.mjs";
import { Tab } from "./support/console.mjs";

let cluster, browser, tab, page;

before(async () => {
  [cluster, browser] = await Promise.all([TestCluster.start(1), launchChromium()]);
  tab = await Tab.open(browser, cluster.url);
  page = tab.page;
  await cluster.createQueue("a/jobs");
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.nodes.close()]));

test("quotas and references are hidden if there are none", async () => {
  for (const [path, method, card] of [
    ["/queues", "ListQuotas", "Quotas"],
    ["/queues/a%2Fjobs", "ListReferences", "Referenced by"],
  ]) {
    await Promise.all([page.waitForResponse(`**/${method}`), tab.go(path)]);
    await tab.see("a/jobs");
    assert.equal(await tab.card(card).count(), 0);
  }
});

test("the queues page shows each quota's usage", async () => {
  await cluster.change("QuotaService/SetQuota", { quota: { pattern: "a/*", maxPackages: 2 } });
  await cluster.change("QuotaService/SetQuota", { quota: { pattern: "b/*", maxBytes: 2 ** 20, maxQueues: 0 } });
  await cluster.submit("a/jobs", ["first", "second"]);
  await tab.go("/queues");
  await tab.column("Quotas", "Status", ["Exhausted: packages", "Exhausted: queues"]);
  await tab.column("Quotas", "Packages", ["2 / 2", "0 / no limit"]);
  await tab.column("Quotas", "Queues", ["1 / no limit", "0 / 0"]);
  await tab.see("0 B / 1 MiB", tab.row("Quotas", "b/*"));
  await tab.assertPresentable();
});

test("the queues page shows each quota's ceiling, parked packages and submit rate", async () => {
  const submitRate = { count: 500, period: "1s" };
  await cluster.change("CapacityService/UpdateQuotaPolicy", { pattern: "a/*", ceilingBytes: 1, submitRate });
  const { deliveries } = await cluster.change("WorkerService/LeasePackages", {
    queues: ["a/jobs"],
    session: "s",
    max: 1,
  });
  const children = Array(10).fill({ queue: "a/jobs" });
  const completion = { queue: "a/jobs", id: deliveries[0].package.id, fence: deliveries[0].fence, children };
  await assert.rejects(cluster.change("WorkerService/CompletePackage", { completion }));
  await page.reload();
  await tab.column("Quotas", "Parked", ["1", "0"]);
  await tab.column("Quotas", "Submit rate", ["500/s", "no limit"]);
  await tab.see("4 MiB", tab.row("Quotas", "b/*"));
  await tab.assertPresentable();
});

test("a full quota shows what it refuses, and the remedy", async () => {
  for (const pattern of ["a/*", "b/*"]) await cluster.change("QuotaService/DeleteQuota", { pattern });
  await tab.go("/");
  await tab.see("Healthy");
  const limits = { packages: { maxPackages: 1 }, queues: { maxQueues: 1 }, bytes: { maxBytes: 4096 }, rate: {} };
  for (const [limit, fields] of Object.entries(limits)) {
    const [pattern, queue] = [`${limit}/*`, `${limit}/jobs`];
    await cluster.createQueue(queue);
    await cluster.change("QuotaService/SetQuota", { quota: { pattern, ...fields } });
    if (limit === "rate")
      await cluster.change("CapacityService/UpdateQuotaPolicy", { pattern, submitRate: { count: 1, period: "3600s" } });
    const { usage } = await until(async () => {
      await cluster.submit(queue, [{ payload: base64("x".repeat(1000)) }]);
      return (await cluster.call("QuotaService/ListQuotas")).quotas.find((quota) => quota.usage.exhausted === limit);
    });
    for (const path of ["/queues", "/"]) {
      await tab.go(path);
      for (const text of [usage.problem, `Remedy: ${usage.remedy}`]) await tab.see(text.replaceAll("`", ""));
      if (path === "/queues") await tab.column("Quotas", "Status", [`Exhausted: ${limit}`]);
    }
    await tab.see("Degraded");
    if (limit === "rate") await tab.assertPresentable();
    await cluster.change("QuotaService/DeleteQuota", { pattern });
  }
});

test("a route shows whether it is required, and its missed copies", async () => {
  await cluster.createQueue("audit");
  await cluster.change("RouteService/CreateRoute", { route: { name: "audit", glob: "a.>", queue: "audit" } });
  await tab.go("/flow");
  for (const required of [false, true]) {
    await cluster.change("CapacityService/UpdateRoutePolicy", { name: "audit", required });
    await page.reload();
    await page.getByRole("button", { name: /^route audit/ }).click();
    await tab.see(`Required${required ? "Yes" : "No"}Missed copies0`, tab.dialog);
    await tab.button("Close").click();
  }
});

test("a queue's page shows its references, their owners and whether they are suspended", async () => {
  const admin = (cluster.token = randomUUID());
  await cluster.change("AuthService/EnableAuth", { token: admin });
  await cluster.createQueue("source", { deadLetterQueue: "a/jobs" });
  const allow = ["manage,submit:a/*", "subscribe:a.>"];
  cluster.token = (await cluster.change("AuthService/CreateToken", { name: "team-a", allow })).token;
  await cluster.change("RouteService/CreateRoute", { route: { name: "a/route", glob: "a.>", queue: "a/jobs" } });
  cluster.token = admin;
  await cluster.change("AuthService/RevokeToken", { name: "team-a" });

  await page.goto(`${tab.url}#/sign-in`);
  await page.getByLabel("Token").fill(admin);
  await Promise.all([page.waitForEvent("load"), tab.button("Sign in").click()]);
  await tab.go("/queues/a%2Fjobs");
  await tab.column("References", "Name", ["a/route", "source"]);
  await tab.column("References", "Owner", ["team-a", "admin"]);
  await tab.column("References", "Status", ["Suspended", "OK"]);
  await tab.assertPresentable();
});
