// Measures no-op jobs per second with one worker process: Wharf, and BullMQ on Redis with `appendfsync always`.

import { execFile, spawnSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { parseArgs, promisify } from "node:util";
import { SYSTEMS } from "./systems.mjs";

const USAGE = "usage: run [--jobs 50000] [--runs 3] [--nodes 1] [--concurrency 1,10,100,1000] [--json FILE]";
const WORKER = fileURLToPath(new URL("worker.mjs", import.meta.url));
const TIMEOUT_MS = 900_000;

/** @typedef {{ system: string, concurrency: number, submit: number, work: number }} Run */

/** @type {(message: string) => never} */
function fail(message) {
  console.error(`${message}\n${USAGE}`);
  process.exit(64);
}

/** @type {(text: string) => number} */
function count(text) {
  return /^[1-9]\d*$/.test(text.trim()) ? Number(text) : fail(`\`${text}\` is not a positive integer`);
}

/** @type {() => { jobs: number, runs: number, nodes: number, concurrencies: number[], json?: string }} */
function readOptions() {
  const options = Object.fromEntries(
    ["jobs", "runs", "nodes", "concurrency", "json"].map((name) => [name, { type: "string" }]),
  );
  try {
    const {
      jobs = "50000",
      runs = "3",
      nodes = "1",
      concurrency = "1,10,100,1000",
      json,
    } = parseArgs({ options }).values;
    return {
      jobs: count(jobs),
      runs: count(runs),
      nodes: count(nodes),
      concurrencies: concurrency.split(",").map(count),
      json,
    };
  } catch (error) {
    return fail(error.message);
  }
}

/** @type {(system: string, concurrency: number, jobs: number, nodes: number) => Promise<Run>} */
async function measure(system, concurrency, jobs, nodes) {
  const server = await SYSTEMS[system].serve(nodes);
  try {
    const payloads = Array.from({ length: jobs }, (_, n) => ({ n }));
    const started = performance.now();
    await SYSTEMS[system].submit(server.addr, payloads);
    const submit = (1_000 * jobs) / (performance.now() - started);
    const args = [WORKER, system, server.addr, `${jobs}`, `${concurrency}`];
    const { stdout } = await promisify(execFile)(process.execPath, args, { timeout: TIMEOUT_MS });
    return { system, concurrency, submit, work: Number(stdout) };
  } finally {
    await server.close();
  }
}

/** @type {(values: number[]) => number} */
function median(values) {
  const sorted = values.toSorted((a, b) => a - b);
  return (sorted[(sorted.length - 1) >> 1] + sorted[sorted.length >> 1]) / 2;
}

/** @type {(rate: number) => string} */
const format = (rate) => Math.round(rate).toLocaleString("en-US");

/** @type {(results: Run[], concurrencies: number[]) => void} */
function printTable(results, concurrencies) {
  const row = (label, select, field) => {
    const rates = Object.keys(SYSTEMS).map((system) =>
      results.filter((run) => run.system === system && select(run)).map((run) => run[field]),
    );
    const cells = rates.map(
      (all) => `${format(median(all))} (${format(Math.min(...all))} to ${format(Math.max(...all))})`,
    );
    console.log(`| ${label} | ${cells.join(" | ")} | ${(median(rates[0]) / median(rates[1])).toFixed(1)}x |`);
  };
  console.log(`| Jobs per second | ${Object.keys(SYSTEMS).join(" | ")} | Ratio |\n|---|--:|--:|--:|`);
  for (const value of concurrencies) row(`Worker, concurrency ${value}`, (run) => run.concurrency === value, "work");
  row("Bulk producer", () => true, "submit");
}

const { jobs, runs, nodes, concurrencies, json } = readOptions();
if (spawnSync("redis-server", ["--version"]).error) fail("redis-server is not on PATH");
const results = [];
for (let run = 0; run < runs; run++) {
  for (const concurrency of concurrencies) {
    for (const system of Object.keys(SYSTEMS)) {
      results.push(await measure(system, concurrency, jobs, nodes));
      console.error(`${system}, concurrency ${concurrency}: ${format(results.at(-1).work)} jobs/s`);
    }
  }
}
printTable(results, concurrencies);
if (json) writeFileSync(json, `${JSON.stringify({ jobs, nodes, runs: results }, null, 2)}\n`);
