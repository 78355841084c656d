// A cluster follows a real provider's keys through rotations and an outage. The tests run in order, without a browser.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, before, test } from "node:test";
import { TestCluster, until } from "./support/cluster.mjs";
import { TestProvider } from "./support/provider.mjs";

let cluster, corp, urls;

before(async () => {
  cluster = await TestCluster.start();
  urls = [...cluster.urls.values()];
  await cluster.createQueue("jobs");
  cluster.token = cluster.nodes.admin.token = randomUUID();
  await cluster.change("AuthService/EnableAuth", { token: cluster.token });
  corp = await TestProvider.start("127.0.0.1", urls);
  await corp.register(cluster, "corp", ["staff=admin"]);
});
after(() => Promise.all([cluster?.nodes.close(), corp?.close()]));

/** Submits a package, and returns "OK" or the error's reason. It retries only what an election can cause. */
function submit(url, token) {
  const headers = { "Content-Type": "application/json", Authorization: `Bearer ${token}` };
  const body = JSON.stringify({ packages: [{ queue: "jobs", id: randomUUID() }], atomic: true });
  return until(async () => {
    const response = await fetch(`${url}wharf.v1.PackageService/Submit`, { method: "POST", headers, body });
    const { reason } = await response.json();
    return response.ok ? "OK" : !["NO_LEADER", "NOT_LEADER", "OUTCOME_UNKNOWN"].includes(reason) && reason;
  });
}

async function assertOnEveryNode(token, outcome) {
  assert.deepEqual(await Promise.all(urls.map((url) => submit(url, token))), [outcome, outcome, outcome]);
}

async function doctorReportsOutage() {
  const report = await cluster.nodes.run("doctor").catch((error) => error.stdout);
  return report.includes("cannot fetch the keys of identity provider corp");
}

test("a rotation under load rejects no call", async () => {
  const outcomes = [];
  async function produce(url) {
    while (outcomes.length < 120) {
      if (outcomes.push(await submit(url, await corp.issue("bob"))) === 60) corp.rotate();
    }
  }
  await Promise.all([...urls, ...urls, ...urls].map(produce));
  assert.deepEqual(new Set(outcomes), new Set(["OK"]));
  assert.equal((await cluster.call("ProviderService/ListProviders")).providers[0].keyIds.length, 2);
});

test("a key that the provider withdraws stops working", async () => {
  const old = await corp.issue("bob");
  await assertOnEveryNode(old, "OK");
  corp.rotate();
  corp.rotate();
  await assertOnEveryNode(await corp.issue("bob"), "OK");
  await assertOnEveryNode(old, "UNAUTHENTICATED");
});

test("during an outage, known keys survive a restart of every node, and doctor reports it", async () => {
  corp.isDown = true;
  for (const node of cluster.urls.keys()) await cluster.nodes.kill(node);
  for (const node of cluster.urls.keys()) cluster.nodes.start(node);
  for (const url of urls) await until(async () => (await fetch(`${url}readyz`).catch(() => undefined))?.ok);
  await assertOnEveryNode(await corp.issue("bob"), "OK");
  await assertOnEveryNode(cluster.token, "OK");
  await until(doctorReportsOutage);
});

test("a key from the outage works once the provider is back", async () => {
  corp.rotate();
  const token = await corp.issue("bob");
  await assertOnEveryNode(token, "PROVIDER_UNAVAILABLE");
  corp.isDown = false;
  await until(async () => (await submit(urls[0], token)) !== "PROVIDER_UNAVAILABLE");
  await assertOnEveryNode(token, "OK");
  await until(async () => !(await doctorReportsOutage()));
});
