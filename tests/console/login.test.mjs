// `wharf login` against a real identity provider. It is tested here because it needs that provider and a browser.

import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";
import { mkdtempSync, readFileSync, readdirSync, rmSync, statSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { launch } from "../../sdk/typescript/test/support/cluster.mjs";
import { launchChromium } from "./support/chromium.mjs";
import { TestCluster, until } from "./support/cluster.mjs";
import { TIMEOUT_MS } from "./support/console.mjs";
import { ALL_SCOPES, REFUSAL, TestProvider } from "./support/provider.mjs";
import { Tunnel } from "./support/tunnel.mjs";

const MAPPINGS = ["sre=admin", "staff=viewer"];
const [UNREACHABLE, DENIED] = [69, 77];

let production, staging, browser, provider, home, page;

async function securedCluster() {
  const cluster = await TestCluster.start(1);
  cluster.token = cluster.nodes.admin.token = randomUUID();
  await cluster.change("AuthService/EnableAuth", { token: cluster.token });
  await cluster.change("AuthService/CreateToken", { name: "viewer", allow: ["read:*"] });
  await provider.register(cluster, "corp", MAPPINGS);
  return cluster;
}

before(async () => {
  provider = await TestProvider.start("127.0.0.1", ["http://127.0.0.1/callback"]);
  [production, staging, browser] = await Promise.all([securedCluster(), securedCluster(), launchChromium()]);
});
beforeEach(() => {
  home = mkdtempSync(join(tmpdir(), "wharf-home-"));
  Object.assign(provider, { isDown: false, lifetime: 3600, issuesRefreshTokens: true, grantedScopes: ALL_SCOPES });
});
afterEach(() => rmSync(home, { recursive: true }));
after(() => Promise.all([browser?.close(), production?.nodes.close(), staging?.nodes.close(), provider?.close()]));

/** Starts a command without credentials. Its output so far is in `out` and `err`. */
function start(command, env = {}) {
  const defaults = { HOME: home, BROWSER: "/bin/true", WHARF_ADDR: production.nodes.addr };
  const child = launch(process.env.WHARF_BIN, command.split(" "), { env: { ...defaults, ...env } });
  Object.assign(child, { out: "", err: "" });
  child.stdout.on("data", (data) => (child.out += data));
  child.stderr.on("data", (data) => (child.err += data));
  return child;
}

async function ends(child, status = 0, message = "") {
  assert.equal(await child.exited, status, child.err);
  assert.ok(child.err.includes(message), child.err);
  return child.out.trim();
}

const run = (command, env) => ends(start(command, env));
const whoami = async (env) => JSON.parse(await run("auth status -o json", env)).principal;
const printed = (child, pattern) =>
  until(() => pattern.exec(child.err) ?? assert.equal(child.exitCode, null, child.err));

/** Opens a URL in a browser that has no session at the provider. */
async function visit(url) {
  await page?.close();
  page = await browser.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  await page.goto(url);
}

const choose = (account) => page.getByRole("link", { name: account }).click();

async function logIn(account, env) {
  const child = start("login", env);
  await visit((await printed(child, /^http.*\n/m))[0]);
  await choose(account);
  return child;
}

const directory = () => join(home, ".local/state/wharf/logins");
const files = () => readdirSync(directory()).map((name) => join(directory(), name));
const settingsFile = () => files().find((path) => path.endsWith(".json"));
const stored = () => JSON.parse(readFileSync(settingsFile()));

/** Moves the stored times into the past, instead of waiting for them. */
function age({ isExpired }) {
  const login = stored();
  login.lifetime = { refresh_at: 0, expires_at: isExpired ? 0 : login.lifetime.expires_at };
  writeFileSync(settingsFile(), JSON.stringify(login));
}

test("after a sign-in in the browser, commands need no flag, and an explicit token wins", async () => {
  await ends(start("queue list"), DENIED, "wharf login");
  await ends(await logIn("bob"), 0, "as viewer");
  assert.equal(provider.requestsFor("/auth").at(-1).searchParams.get("code_challenge_method"), "S256");
  assert.equal(await whoami(), "viewer");
  assert.equal(await whoami({ WHARF_TOKEN: production.token }), "admin");
  assert.equal(await whoami({ HOME: "", WHARF_TOKEN: await run("auth token") }), "viewer");
  for (const path of [directory(), ...files()]) assert.equal(statSync(path).mode & 0o077, 0, path);
});

test("a sign-in asks only for the configured scopes, and a refresh for the granted ones", async () => {
  const discovery = await (await fetch(`${provider.issuer}/.well-known/openid-configuration`)).json();
  assert.ok(discovery.scopes_supported.includes("offline_access"));
  provider.grantedScopes = ["openid", "groups"];
  const child = await logIn("bob");
  await ends(child);
  assert.doesNotMatch(child.err, /no refresh token/);
  const { searchParams } = provider.requestsFor("/auth").at(-1);
  assert.deepEqual([searchParams.get("scope"), searchParams.get("prompt")], ["openid email groups", null]);
  for (let round = 0; round < 2; round++) {
    age({ isExpired: true });
    assert.equal(await whoami(), "viewer");
    const { grant_type, scope } = provider.lastForm("/token");
    assert.deepEqual([grant_type, scope], ["refresh_token", "openid groups"]);
  }
});

test("a sign-in without a refresh token works, and warns about the scope", async () => {
  provider.issuesRefreshTokens = false;
  const child = await logIn("bob");
  await ends(child);
  assert.match(child.err, /no refresh token.*`offline_access`/);
  assert.equal(await whoami(), "viewer");
});

test("the device flow signs in with PKCE, and the audit log names the person", async () => {
  const child = start("login --device");
  const [, url, code] = await printed(child, /visit (\S+) and enter the code (\S+)\n/);
  await visit(url);
  await page.getByRole("textbox").fill(code);
  await page.getByRole("button", { name: "Continue" }).click();
  await page.getByRole("button", { name: "Confirm" }).click();
  await choose("zoë");
  await ends(child, 0, "as admin");
  assert.ok(stored().refresh_token);
  const { scope, code_challenge_method, code_challenge } = provider.lastForm("/device/auth");
  const challenge = createHash("sha256").update(provider.lastForm("/token").code_verifier).digest("base64url");
  assert.deepEqual([scope, code_challenge_method, code_challenge], ["openid email groups", "S256", challenge]);
  await run("queue create audited");
  const log = () => readFileSync(join(production.nodes.directory, "1/audit.log"), "utf8");
  const { subject, name } = JSON.parse(await until(() => /^.*CreateQueue.*\n/m.exec(log())?.[0]));
  assert.deepEqual([subject, name], ["id-zoë", "zoë@example.com"]);
});

test("a refused or unmapped account stores nothing", async () => {
  await ends(await logIn("unassigned"), DENIED, `access_denied: ${REFUSAL}`);
  await ends(await logIn("guest"), DENIED, "no mapping");
  assert.deepEqual(readdirSync(home), []);
});

test("a redirect with another state is ignored, and a token with another nonce is refused", async () => {
  const child = start("login");
  const request = new URL((await printed(child, /^http.*\n/m))[0]);
  assert.equal((await fetch(`${request.searchParams.get("redirect_uri")}?state=other&error=x`)).status, 400);
  request.searchParams.set("nonce", "other");
  await visit(request.href);
  await choose("bob");
  await ends(child, DENIED, "`nonce`");
});

test("concurrent commands refresh an expired token once", async () => {
  await ends(await logIn("bob"));
  for (let round = 0; round < 2; round++) {
    const [earlier, { refresh_token: replaced }] = [provider.requestsFor("/token").length, stored()];
    age({ isExpired: true });
    assert.deepEqual(await Promise.all([whoami(), whoami(), whoami()]), ["viewer", "viewer", "viewer"]);
    assert.equal(provider.requestsFor("/token").length, earlier + 1);
    assert.notEqual(stored().refresh_token, replaced);
  }
});

test("an outage of the provider does not end the login", async () => {
  await ends(await logIn("bob"));
  provider.isDown = true;
  age({ isExpired: false });
  await ends(start("queue list"), 0, "cannot refresh your login");
  const next = start("queue list");
  await ends(next);
  assert.doesNotMatch(next.err, /cannot refresh/, "every command waits for the provider");
  age({ isExpired: true });
  await ends(start("queue list"), UNREACHABLE, "cannot reach provider corp");
  provider.isDown = false;
  assert.equal(await whoami(), "viewer");
});

test("a refused refresh asks for a new sign-in, and is not repeated", async () => {
  await ends(await logIn("bob"));
  await provider.withdrawConsent();
  age({ isExpired: true });
  const earlier = provider.requestsFor("/token").length;
  await ends(start("queue list"), DENIED, "invalid_grant");
  await ends(start("queue list"), DENIED, "try: wharf login");
  assert.equal(provider.requestsFor("/token").length, earlier + 1);
  await ends(await logIn("bob"));
  assert.equal(await whoami(), "viewer");
});

test("a running command outlasts an expired login, and refreshes the next one", async (t) => {
  provider.lifetime = 6;
  await ends(await logIn("zoë"));
  await run("queue create watched");
  const first = { WHARF_TOKEN: await run("auth token") };
  const watch = start("watch watched");
  t.after(() => watch.kill());
  await provider.withdrawConsent();
  await printed(watch, /invalid_grant/);
  await until(async () => (await start("auth status", first).exited) === DENIED);
  await ends(await logIn("zoë"));
  const { refresh_token: issued } = stored();
  await until(() => stored().refresh_token !== issued);
  await run("submit watched later --id later");
  await until(() => watch.out.includes("later") || assert.equal(watch.exitCode, null, watch.err));
});

test("a new login replaces one that has more addresses", async () => {
  const { addr } = production.nodes;
  await ends(await logIn("zoë", { WHARF_ADDR: `${addr},${addr.replace("127.0.0.1", "localhost")}` }));
  provider.lifetime = 600;
  await ends(await logIn("bob"));
  assert.equal(await whoami(), "viewer");
});

test("each cluster has its own login, and logout removes and revokes one", async () => {
  const other = { WHARF_ADDR: staging.nodes.addr };
  await ends(await logIn("bob"));
  const { refresh_token, provider: settings } = stored();
  await ends(start("queue list", other), DENIED, "requires authentication");
  await ends(await logIn("zoë", other));
  assert.deepEqual([await whoami(), await whoami(other)], ["viewer", "admin"]);
  await run("logout");
  await ends(start("auth token"), DENIED, "not signed in");
  assert.equal(await whoami(other), "admin");
  const body = new URLSearchParams({ grant_type: "refresh_token", client_id: settings.client_id, refresh_token });
  const response = await fetch(settings.token_endpoint, { method: "POST", body });
  assert.equal((await response.json()).error, "invalid_grant");
});

test("a tunnel that leads to another cluster does not receive the token", async (t) => {
  const tunnel = await Tunnel.start(production);
  t.after(() => tunnel.close());
  const env = { WHARF_ADDR: tunnel.addr };
  const tokensTo = (cluster) =>
    tunnel.requests.filter((request) => request.cluster === cluster).map((request) => request.authorization);
  await ends(await logIn("bob", env));
  // Both clusters would accept the token.
  tunnel.leadTo(staging);
  await ends(start("queue list", env), DENIED, "requires authentication");
  tunnel.leadTo(production);
  assert.equal(await whoami(env), "viewer");
  await ends(start("queue list"), DENIED, "requires authentication");
  assert.ok(tokensTo(production).includes(`Bearer ${await run("auth token", env)}`));

  // The tunnel is replaced while a command runs.
  await production.change("QueueService/CreateQueue", { name: "tunnelled" });
  const watch = start("watch tunnelled", env);
  t.after(() => watch.kill());
  const sees = (id) => async () => {
    await production.change("PackageService/Submit", {
      packages: [{ queue: "tunnelled", id: `${id}-${randomUUID()}` }],
    });
    return watch.out.includes(id) || assert.equal(watch.exitCode, null, watch.err);
  };
  await until(sees("earlier"));
  const before = tokensTo(staging).length;
  tunnel.leadTo(staging);
  await until(() => tokensTo(staging).length >= before + 3);
  tunnel.leadTo(production);
  await until(sees("later"));
  assert.deepEqual(tokensTo(staging).filter(Boolean), []);
});

test("a tunnel that is replaced while a command waits for confirmation does not receive the token", async (t) => {
  const tunnel = await Tunnel.start(production);
  t.after(() => tunnel.close());
  await ends(await logIn("zoë", { WHARF_ADDR: tunnel.addr }));
  await production.change("QueueService/CreateQueue", { name: "doomed" });
  // `script` provides the terminal that the question needs.
  const env = { HOME: home, WHARF_ADDR: tunnel.addr, WHARF_BIN: process.env.WHARF_BIN };
  const command = launch("script", ["-qec", '"$WHARF_BIN" queue delete doomed', "/dev/null"], { env });
  t.after(() => command.kill());
  let shown = "";
  command.stdout.on("data", (data) => (shown += data));
  await until(() => shown.includes("[y/N]") || assert.equal(command.exitCode, null, shown));

  // No request is running, so none fails, and the gRPC library would reconnect by itself.
  tunnel.leadTo(staging);
  await ends(start("queue list"), DENIED);
  command.stdin.write("y\n");
  const toStaging = () => tunnel.requests.filter(({ cluster }) => cluster === staging);
  await until(() => toStaging().length > 0);
  tunnel.leadTo(production);
  const status = await command.exited;
  assert.deepEqual(
    toStaging().flatMap(({ authorization }) => authorization ?? []),
    [],
  );
  assert.equal(status, 0, shown);
});

test("a listener misses nothing while its token is refreshed, and ends with its mapping", async () => {
  provider.lifetime = 10;
  await ends(await logIn("zoë"));
  const listener = start("subscribe prices.>");
  await printed(listener, /listening/);
  const first = { WHARF_TOKEN: await run("auth token") };
  let published = 0;
  const publish = () => production.call("RouteService/Publish", { subject: `prices.${published++}`, package: {} });
  await until(async () => (await publish()) && (await start("auth status", first).exited) === DENIED);
  await publish();
  await until(() => listener.out.includes(`prices.${published - 1} `));
  const expected = Array.from({ length: published }, (_, index) => `prices.${index}`);
  assert.deepEqual([listener.out.match(/^\S+/gm), listener.err], [expected, "listening\n"]);

  await provider.register(production, "corp", ["staff=viewer"]);
  await ends(listener, DENIED);
  await provider.register(production, "corp", MAPPINGS);
});
