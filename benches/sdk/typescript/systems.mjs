// The systems under test. Each can start a server, fill a queue, submit single jobs and run a worker.

import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import * as bullmq from "bullmq";
import * as wharf from "wharf";
import { Cluster, freePort, launch } from "../../../sdk/typescript/test/support/cluster.mjs";

const QUEUE = "bench";
const BULK_JOBS = 1_000;

/**
 * @typedef {object} System
 * @property {(nodes: number) => Promise<{ addr: string, close(): Promise<void> }>} serve
 * @property {(addr: string, payloads: object[]) => Promise<void>} fill
 * @property {(addr: string) => Promise<{ submit(payload: object): Promise<unknown>, close(): unknown }>} producer
 * @property {(addr: string, jobs: number, concurrency: number, handler: () => void) => Promise<number>} work
 *   Returns the time at which the server had acknowledged all jobs.
 */

/** @type {(addr: string) => { host: string, port: number }} */
const redis = (addr) => ({ host: addr.split(":")[0], port: Number(addr.split(":")[1]) });

/** @type {Record<string, System>} */
export const SYSTEMS = {
  Wharf: {
    serve: (nodes) => Cluster.start(nodes),

    async producer(addr) {
      const client = new wharf.Client({ addr });
      await client.createQueue(QUEUE);
      return { submit: (payload) => client.submit(QUEUE, payload), close: () => client.close() };
    },

    async fill(addr, payloads) {
      const client = new wharf.Client({ addr });
      await client.createQueue(QUEUE);
      await client.submitMany(payloads.map((payload) => ({ queue: QUEUE, payload })));
      await client.sealQueue(QUEUE);
      client.close();
    },

    async work(addr, jobs, concurrency, handler) {
      const running = new wharf.Worker({ addr, concurrency }).handler(QUEUE, async () => handler()).run();
      const { stats } = await new wharf.Client({ addr }).waitQueue(QUEUE);
      const finished = performance.now();
      await running;
      if (stats.completed !== jobs) throw new Error(`${stats.completed} of ${jobs} jobs were completed`);
      return finished;
    },
  },

  BullMQ: {
    async serve() {
      const [port, directory] = [await freePort(), mkdtempSync(join(tmpdir(), "wharf-bench-"))];
      const args = ["--bind", "127.0.0.1", "--port", `${port}`, "--dir", directory, "--save", ""];
      const server = launch("redis-server", [...args, "--appendonly", "yes", "--appendfsync", "always"]);
      const ready = new Promise((resolve) => {
        createInterface(server.stdout).on("line", (line) => line.includes("Ready to accept") && resolve(true));
      });
      if ((await Promise.race([ready, server.exited])) !== true) throw new Error("redis-server exited");
      const close = async () => {
        server.kill("SIGKILL");
        await server.exited;
        rmSync(directory, { recursive: true });
      };
      return { addr: `127.0.0.1:${port}`, close };
    },

    async producer(addr) {
      const queue = new bullmq.Queue(QUEUE, { connection: redis(addr) });
      return { submit: (data) => queue.add("job", data, { removeOnComplete: true }), close: () => queue.close() };
    },

    async fill(addr, payloads) {
      const queue = new bullmq.Queue(QUEUE, { connection: redis(addr) });
      for (let start = 0; start < payloads.length; start += BULK_JOBS) {
        const bulk = payloads.slice(start, start + BULK_JOBS);
        await queue.addBulk(bulk.map((data) => ({ name: "job", data, opts: { removeOnComplete: true } })));
      }
      await queue.close();
    },

    async work(addr, jobs, concurrency, handler) {
      const worker = new bullmq.Worker(QUEUE, async () => handler(), { connection: redis(addr), concurrency });
      let completed = 0;
      worker.on("completed", () => ++completed === jobs && worker.emit("finished"));
      await once(worker, "finished");
      const finished = performance.now();
      await worker.close();
      return finished;
    },
  },
};
