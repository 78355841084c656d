// Measures the web console against a running cluster: how long its pages take, how filters affect the latency of
// submits, and what open consoles cost.
//
//   tests/console/check --install
//   node benches/console/run.mjs --addr HOST:PORT --url http://HOST:ADMIN_PORT/
//
// Use a cluster without authentication that holds nothing else: the benchmark leaves its queues and packages there.
// WHARF_BIN names the CLI. Default: target/release/wharf.

import { execFile } from "node:child_process";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { parseArgs, promisify } from "node:util";
import { launchChromium, rendered } from "../../tests/console/support/chromium.mjs";

const BINARY = process.env.WHARF_BIN ?? fileURLToPath(new URL("../../target/release/wharf", import.meta.url));
const SUBMIT_INTERVAL_MS = 5;
const FAST_MS = 2000;
const SLOW_MS = 10_000;
/** The console polls these every 10 seconds, and the rest every 2 seconds. The flow page polls only slowly. */
const SLOW_CALLS = /GetAuth|GetActivity|GroupFailures/;

const defaults = { queues: "1000", packages: "1000000", consoles: "10", runs: "5", duration: "20s", submits: "1000" };
const { values: options } = parseArgs({
  options: {
    addr: { type: "string" },
    url: { type: "string" },
    "skip-fill": { type: "boolean" },
    "only-filters": { type: "boolean" },
    ...Object.fromEntries(Object.entries(defaults).map(([name, value]) => [name, { type: "string", default: value }])),
  },
});
if (!options.addr || !options.url) {
  const optional = Object.entries(defaults).map(([name, value]) => `[--${name} ${value}]`);
  console.error(`usage: run.mjs --addr HOST:PORT --url URL [--skip-fill] [--only-filters] ${optional.join(" ")}`);
  process.exit(64);
}
const url = options.url.replace(/\/?$/, "/");
const queueName = (/** @type {number} */ index) => `console/q${index}`;

/** @type {Record<string, string>} */
const PAGES = {
  overview: "/",
  queues: "/queues",
  queue: `/queues/${encodeURIComponent(queueName(1))}`,
  "queue, no match": `/queues/${encodeURIComponent(queueName(1))}?state=cancelled`,
  package: `/queues/${encodeURIComponent(queueName(1))}/packages/p-1`,
  packages: "/packages",
  "packages, by error": "/packages?state=all&q=ErrorC",
  "packages, no match": "/packages?labels=tenant%3Dabsent",
  failures: "/failures",
  "failures, by error": "/failures?q=ErrorC",
  workers: "/workers",
  worker: "/workers/console-bench",
  flow: "/flow",
  search: "/search?q=p-1",
};

/** @type {Record<string, object>} Each has to examine most or all of the packages. */
const FILTERS = {
  "error, all queues": { allQueues: true, errorContains: "ErrorC" },
  "no match, all queues": { allQueues: true, labels: { tenant: "absent" } },
  "no match, largest queue": { queue: queueName(1), kind: "absent" },
};

/** @type {(args: string[], input?: string) => Promise<string>} */
async function wharf(args, input = "") {
  const running = promisify(execFile)(BINARY, [...args, "--addr", options.addr], { maxBuffer: Infinity });
  running.child.stdin.end(input);
  return (await running).stdout;
}

/** @type {(method: string, body: string) => Promise<any>} */
async function post(method, body) {
  const response = await fetch(url + method, { method: "POST", headers: { "Content-Type": "application/json" }, body });
  if (!response.ok) throw new Error(`${method}: ${await response.text()}`);
  return response.json();
}

/** @type {(values: number[]) => number} */
const median = (values) => values.toSorted((a, b) => a - b)[values.length >> 1];

/** Half of the packages go to one queue. Every tenth queue has a route and a dead-letter queue, and 2% are DEAD. */
async function fill() {
  const [queues, packages] = [Number(options.queues), Number(options.packages)];
  const names = Array.from({ length: queues }, (_, index) => queueName(index));
  const topology = names.map((name, index) => {
    const queue = `[queue."${name}"]\nlease = "1d"\n`;
    if (index % 10 !== 9) return queue;
    return `${queue}dead_letter_queue = "${names[0]}"\n[route."${name}"]\nexact = "console.${index}"\nqueue = "${name}"\n`;
  });
  await wharf(["apply", "-f", "-"], topology.join(""));
  const line = `${JSON.stringify({ text: "x".repeat(100) })}\n`;
  for (const [index, name] of names.entries()) {
    const count = Math.ceil(index === 1 ? packages / 2 : packages / 2 / (queues - 1));
    await wharf(["submit", name, "--lines", "--id-prefix", "p"], line.repeat(count));
  }

  /** @type {(max: number) => Promise<any[]>} */
  const lease = async (max) => {
    const request = { worker: "bench", session: "console-bench", queues: [names[1]], max, wait: "10s" };
    return (await post("wharf.v1.WorkerService/LeasePackages", JSON.stringify(request))).deliveries;
  };
  for (let dead = 0; dead < packages / 50;) {
    const failures = (await lease(100)).map(({ fence, package: { queue, id } }) => {
      const message = `Error${"ABCDEFGH"[dead++ % 8]}: cannot process ${id}\n  at handler`;
      return JSON.stringify({ failed: { queue, id, fence, message, permanent: true } });
    });
    await Promise.all(failures.map((body) => post("wharf.v1.WorkerService/FailPackage", body)));
  }
  await lease(100);
}

/**
 * Times each page until a frame shows its data: loaded from the address bar, and reached by a link.
 * @returns {Promise<{ method: string, body: string, every: number }[][]>} The requests that each page repeats.
 */
async function measurePages() {
  const browser = await launchChromium();
  const page = await browser.newPage();
  await page.addInitScript(() => {
    let start = 0;
    addEventListener("hashchange", (event) => (start = event.timeStamp));
    new MutationObserver(() => {
      if (window.elapsed || !document.querySelector("main[aria-busy=false]")) return;
      window.elapsed = new Promise((done) =>
        requestAnimationFrame(() => setTimeout(() => done(performance.now() - start))),
      );
    }).observe(document, { subtree: true, attributeFilter: ["aria-busy"] });
  });
  /** @type {(path: string) => Promise<number>} */
  const visit = async (path) => {
    await page.evaluate(() => delete window.elapsed);
    await page.goto(`${url}#${path}`);
    await rendered(page);
    return page.evaluate(() => window.elapsed);
  };

  const [rows, polling] = [{}, []];
  for (const [name, path] of Object.entries(PAGES)) {
    const [loads, clicks] = [[], []];
    for (let run = 0; run < Number(options.runs); run++) {
      await page.goto("about:blank");
      loads.push(await visit(path));
      await visit("/none");
      clicks.push(await visit(path));
    }
    const figures = [median(loads), Math.max(...loads), median(clicks), Math.max(...clicks)].map(Math.round);
    rows[name] = { "load ms": figures[0], "load max": figures[1], "link ms": figures[2], "link max": figures[3] };
    // A list counts its matches once, after it has shown its rows.
    await page.getByText("Counting…").waitFor({ state: "detached" });
    polling.push(await recordPolling(page, name === "flow"));
  }
  await browser.close();
  console.table(rows);
  return polling;
}

/**
 * Records the requests that the open page makes during one slow polling interval.
 * @param {import("playwright-core").Page} page
 * @param {boolean} isSlow
 */
async function recordPolling(page, isSlow) {
  const calls = new Map();
  const record = (/** @type {import("playwright-core").Request} */ request) => {
    const [method, body] = [request.url().slice(url.length), request.postData()];
    const every = SLOW_CALLS.test(method) || (isSlow && !method.endsWith("GetStatus")) ? SLOW_MS : FAST_MS;
    calls.set(method + body, { method, body, every });
  };
  page.on("request", record);
  await sleep(SLOW_MS + FAST_MS);
  page.off("request", record);
  return [...calls.values()];
}

/**
 * Packages per second while the given requests are repeated. Chromium itself would take the CPUs from the cluster.
 * @param {{ method: string, body: string, every: number }[]} calls
 */
async function throughput(calls) {
  const stop = new AbortController();
  setMaxListeners(0, stop.signal);
  const pause = (/** @type {number} */ ms) => sleep(ms, true, { signal: stop.signal }).catch(() => false);
  const pollers = calls.map(async ({ method, body, every }) => {
    for (let delay = Math.random() * every; await pause(delay); delay = every) {
      // Like the console, ask only for new samples.
      const { samples } = await post(method, body).catch((error) => (console.error(error.message), {}));
      if (samples?.length) body = JSON.stringify({ ...JSON.parse(body), since: samples.at(-1).time });
    }
  });
  const report = JSON.parse(await wharf(["bench", "--json", "--duration", options.duration]));
  stop.abort();
  await Promise.all(pollers);
  return Math.round(report.cycle_per_s);
}

/** @type {(task: () => Promise<unknown>) => Promise<number>} Milliseconds. */
async function timed(task) {
  const start = performance.now();
  await task();
  return performance.now() - start;
}

/** @type {(filter: object) => Promise<void>} Makes the requests of the console's first page. */
async function firstPage(filter) {
  const request = { filter, newestFirst: true, previewBytes: 120, pageSize: 20, staleOk: true, pageToken: "" };
  do {
    const { packages, nextPageToken } = await post("wharf.v1.SelectionService/SearchPackages", JSON.stringify(request));
    request.pageToken = packages.length > 0 ? "" : nextPageToken;
  } while (request.pageToken);
}

/** Submits at a fixed rate without waiting for responses, so that a stall counts for every submit that it delays. */
async function submitLatency() {
  const body = JSON.stringify({ packages: [{ queue: queueName(0) }] });
  const submits = [];
  while (submits.length < Number(options.submits)) {
    submits.push(timed(() => post("wharf.v1.PackageService/Submit", body)));
    await sleep(SUBMIT_INTERVAL_MS);
  }
  const times = (await Promise.all(submits)).sort((a, b) => a - b);
  const at = (/** @type {number} */ rank) => Number(times[Math.ceil(rank * times.length) - 1].toFixed(1));
  return { "submit p50 ms": at(0.5), "submit p99": at(0.99), "submit max": at(1) };
}

/** Repeats each filter's page and count without a pause, and measures submits meanwhile. */
async function measureFilters() {
  const rows = { "no filter running": await submitLatency() };
  for (const [name, filter] of Object.entries(FILTERS)) {
    const [pages, counts] = [[], []];
    let isSubmitting = true;
    const latency = submitLatency().finally(() => (isSubmitting = false));
    while (isSubmitting) {
      pages.push(await timed(() => firstPage(filter)));
      counts.push(
        await timed(() => post("wharf.v1.SelectionService/CountPackages", JSON.stringify({ filter, staleOk: true }))),
      );
    }
    const [page, max, count] = [median(pages), Math.max(...pages), median(counts)].map(Math.round);
    rows[name] = { ...(await latency), "page ms": page, "page max": max, "count ms": count };
  }
  console.table(rows);
}

if (!options["skip-fill"]) await fill();
await measureFilters();
if (options["only-filters"]) process.exit(0);
const polling = await measurePages();
const calls = Array.from({ length: Number(options.consoles) }, (_, index) => polling[index % polling.length]).flat();
const runs = [];
for (let run = 0; run < Number(options.runs); run++) {
  const result = { without: 0, with: 0 };
  for (const name of run % 2 ? ["with", "without"] : ["without", "with"]) {
    result[name] = await throughput(name === "with" ? calls : []);
  }
  runs.push(result);
}
console.table(runs);
const cost = 100 * (1 - median(runs.map((run) => run.with / run.without)));
const rate = calls.reduce((sum, { every }) => sum + 1000 / every, 0);
console.log(
  `${options.consoles} consoles (${rate.toFixed(0)} requests per second) cost ${cost.toFixed(1)}% of throughput`,
);
