// Installs the npm tarball in a project outside the checkout, without OpenTelemetry, and uses it there.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import {
  cpSync,
  existsSync,
  mkdtempDisposableSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { launch } from "../support/cluster.mjs";
import { collect, sharedNode } from "../support/fixtures.mjs";

const sdk = fileURLToPath(new URL("../..", import.meta.url));
const project = mkdtempSync(join(tmpdir(), "wharf-ts-"));
const node = sharedNode();

async function run(command, args, cwd = project) {
  const env = { ...process.env, WHARF_ADDR: node.addr, NODE_TEST_CONTEXT: undefined };
  const { stdout } = await promisify(execFile)(command, args, { cwd, env }).catch((error) =>
    assert.fail(`${error}\n${error.stdout}`),
  );
  return stdout;
}

before(async () => {
  // Packing writes to the package's directory, so it gets a copy.
  using checkout = mkdtempDisposableSync(join(tmpdir(), "wharf-ts-"));
  const [copy, modules] = [join(checkout.path, "sdk/typescript"), join(sdk, "node_modules")];
  cpSync(sdk, copy, { recursive: true, filter: (path) => path !== modules && !path.endsWith(".tmp") });
  symlinkSync(modules, join(copy, "node_modules"));
  for (const path of ["LICENSE", "proto"])
    cpSync(join(sdk, "../..", path), join(checkout.path, path), { recursive: true });
  const tarball = (await run("npm", ["pack", "--silent", "--pack-destination", project], copy)).trim();
  writeFileSync(join(project, "package.json"), '{"private": true}');
  await run("npm", ["install", "--no-audit", "--no-fund", `./${tarball}`]);
});
after(() => rmSync(project, { recursive: true }));

test("the guide's first two programs type-check and run", async () => {
  const guide = readFileSync(join(sdk, "../../docs/guides/typescript.md"), "utf8");
  const [worker, client] = [...guide.matchAll(/```ts\n(.*?)```/gs)].map((match) => match[1]);
  writeFileSync(join(project, "worker.mts"), worker);
  writeFileSync(join(project, "client.mts"), client);
  const flags = "--strict --module nodenext --target es2025 --types node worker.mts client.mts".split(" ");
  await run(join(sdk, "node_modules/.bin/tsc"), flags);
  const child = launch(process.execPath, ["worker.mjs"], { cwd: project, env: { WHARF_ADDR: node.addr } });
  assert.equal(await run(process.execPath, ["client.mjs"]), "42\n");
  child.kill("SIGTERM");
  assert.equal(await child.exited, 0);
});

test("tasks are type-checked", async () => {
  cpSync(join(sdk, "test/support/types.mts"), join(project, "types.mts"));
  const flags = "--strict --noEmit --module nodenext --target es2025 --types node types.mts".split(" ");
  assert.equal(await run(join(sdk, "node_modules/.bin/tsc"), flags), "");
});

test("CommonJS works, and children inherit trace context without OpenTelemetry", async () => {
  assert.equal(existsSync(join(project, "node_modules/@opentelemetry/api")), false);
  const [queue, next] = [await node.queue(), await node.queue()];
  const labels = { "wharf.traceparent": `00-${"a".repeat(32)}-${"b".repeat(16)}-01`, "wharf.tracestate": "k=v" };
  await node.client.submit(queue, 1, { labels });
  await node.client.sealQueue(queue);
  await run(process.execPath, [
    "-e",
    `new (require("wharf").Worker)().handler("${queue}", (p) => p.addChild("${next}")).run()`,
  ]);
  assert.deepEqual(
    (await collect(node.client.list(next))).map((child) => child.labels),
    [labels],
  );
});
