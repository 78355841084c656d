// Times one worker process and one producer: Wharf, and BullMQ on Redis with `appendfsync always`.
// ../README.md describes the requests that it answers.

import { execFile, spawnSync } from "node:child_process";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { parseArgs, promisify } from "node:util";
import { SYSTEMS } from "./systems.mjs";

const USAGE = "usage: run [--nodes 1] [--concurrency 100], with lines of PHASE COUNT SYSTEM as input";
const WORKER = fileURLToPath(new URL("worker.mjs", import.meta.url));
const TIMEOUT_MS = 900_000;

/** @type {(message: string) => never} */
function fail(message) {
  console.error(`${message}\n${USAGE}`);
  process.exit(64);
}

/** @type {(text: string) => number} */
function count(text) {
  return /^[1-9]\d*$/.test(text.trim()) ? Number(text) : fail(`\`${text}\` is not a positive integer`);
}

/** @type {() => { nodes: number, concurrency: number }} */
function readOptions() {
  const options = { nodes: { type: "string", default: "1" }, concurrency: { type: "string", default: "100" } };
  try {
    const { values } = parseArgs({ options });
    return { nodes: count(values.nodes), concurrency: count(values.concurrency) };
  } catch (error) {
    return fail(error.message);
  }
}

/** @type {(system: string, addr: string, jobs: number) => Promise<number>} */
async function timeSubmits(system, addr, jobs) {
  const producer = await SYSTEMS[system].producer(addr);
  await producer.submit({ n: 0 }); // This one also connects.
  const started = performance.now();
  for (let n = 0; n < jobs; n++) await producer.submit({ n });
  const seconds = (performance.now() - started) / 1_000;
  await producer.close();
  return seconds;
}

/** @type {(system: string, addr: string, jobs: number) => Promise<number>} */
async function timeWorker(system, addr, jobs) {
  const payloads = Array.from({ length: jobs }, (_, n) => ({ n }));
  await SYSTEMS[system].fill(addr, payloads);
  const args = [WORKER, system, addr, `${jobs}`, `${concurrency}`];
  const { stdout } = await promisify(execFile)(process.execPath, args, { timeout: TIMEOUT_MS });
  return Number(stdout);
}

/** @type {(value: number) => Record<string, number>} */
const forEverySystem = (value) => Object.fromEntries(Object.keys(SYSTEMS).map((system) => [system, value]));

const { nodes, concurrency } = readOptions();
if (spawnSync("redis-server", ["--version"]).error) fail("redis-server is not on PATH");
const phases = { work: forEverySystem(concurrency), submit: forEverySystem(1) };
console.log(JSON.stringify(phases));
for await (const line of createInterface(process.stdin)) {
  const [phase, size, system] = line.trim().split(" ");
  if (!Object.hasOwn(phases, phase) || !Object.hasOwn(SYSTEMS, system)) fail(`\`${line}\` is not a request`);
  const jobs = count(size);
  const server = await SYSTEMS[system].serve(nodes);
  const time = phase === "submit" ? timeSubmits : timeWorker;
  const seconds = await time(system, server.addr, jobs).finally(() => server.close());
  console.log(JSON.stringify({ seconds }));
}
