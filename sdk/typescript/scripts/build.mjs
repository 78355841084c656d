// Brings dist/ up to date. Several checks build and use it at the same time, so it is never deleted or half written.

import { spawnSync } from "node:child_process";
import { createHash } from "node:crypto";
import { existsSync, globSync, mkdtempDisposableSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { update } from "./update.mjs";

const INPUTS = ["src/**/*.ts", "scripts/*.mjs", "../../proto/**/*.proto", "tsconfig.json", "package{,-lock}.json"];
const OUTPUTS = "**/*.{js,ts}";
const STAMP = "dist/.inputs";

function digest() {
  const [hash, paths] = [createHash("sha256"), globSync(INPUTS, { exclude: ["src/generated/*"] })];
  for (const path of paths.sort()) hash.update(path).update(readFileSync(path));
  return hash.digest("hex");
}

async function build(inputs) {
  await import("./generate.mjs");
  using scratch = mkdtempDisposableSync(join(tmpdir(), "wharf-build-"));
  const tsc = fileURLToPath(import.meta.resolve("typescript/bin/tsc"));
  if (spawnSync(process.execPath, [tsc, "--outDir", scratch.path], { stdio: "inherit" }).status !== 0) return 1;
  const built = globSync(OUTPUTS, { cwd: scratch.path });
  for (const path of built) update(join("dist", path), readFileSync(join(scratch.path, path), "utf8"));
  const stale = globSync(OUTPUTS, { cwd: "dist" }).filter((path) => !built.includes(path));
  for (const path of stale) rmSync(join("dist", path), { force: true });
  update(STAMP, inputs);
  return 0;
}

process.chdir(join(import.meta.dirname, ".."));
const inputs = digest();
const isCurrent = existsSync("src/generated") && existsSync(STAMP) && readFileSync(STAMP, "utf8") === inputs;
if (!isCurrent) process.exitCode = await build(inputs);
