// The shop in TypeScript. Node.js runs this file as it is.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, defineTask, Worker } from "wharf";

type Command = { command: "submit" | "cancel"; kind: string; job: string; group?: string; key?: string };

const ISSUED = new Date("2027-01-04T09:30:15.123Z");

const client = new Client();
const task = (name: string) => defineTask<{ job: string; at?: Date }, unknown>({ name, queue: "shop" });
const request = (action: string, job: string) => fetch(`${process.env.PROVIDER}/${action}/${job}`, { method: "POST" });

async function post(action: string, job: string): Promise<{ done: boolean }> {
  const response = await request(action, job);
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  return (await response.json()) as { done: boolean };
}

class Invoice {
  number: string;
  total = 19.9;
  issued = ISSUED;
  note: string | undefined;
  tags = new Set(["online"]);

  constructor(number: string) {
    this.number = number;
  }

  async save(): Promise<this> {
    await post("save-invoice", this.number);
    return this;
  }
}

async function work(): Promise<void> {
  await client.createQueue("shop");
  const worker = new Worker({ app: "shop" });

  worker.task(task("receipt"), ({ job }) => post("send", job));
  worker.task(task("webhook"), ({ job }) => request("notify", job));
  worker.task(task("invoice"), ({ job }) => new Invoice(job).save());
  worker.task(task("thumbnail"), ({ job }) => post("resize", job), { timeout: 20_000 });
  worker.task(task("lookup"), ({ job }) => post("lookup", job));

  worker.task(task("payment"), async ({ job }, pkg) => {
    await pkg.step("charge", async () => ({ ...(await post("charge", job)), at: ISSUED }));
    await pkg.step("notify", () => request("notify", job));
  });

  worker.task(task("order"), async ({ job }, pkg) => {
    try {
      await pkg.call("lookup", "shop", { job }, { kind: "lookup" });
    } catch {
      await post("apologize", job);
    }
    await pkg.step("charge", () => post("charge", job));
    await pkg.step("pack", () => post("pack", job));
    return post("ship", job);
  });

  worker.task(task("booking"), async ({ job }, pkg) => {
    await pkg.undo("refund", () => post("refund", job));
    await pkg.step("charge", () => post("charge", job));
    await pkg.sleep("cooling-off", 86_400_000);
    return post("confirm", job);
  });

  worker.task(task("export"), async ({ job }, pkg) => {
    await pkg.call("lookup", "shop", { job }, { kind: "lookup" });
    return pkg.step("render", async () => {
      while (!(await post("render", job)).done) {
        await sleep(500);
        if (pkg.cancelled) return post("abort", job);
      }
    });
  });

  const report = process.env.REPORT;
  if (report) worker.task(defineTask({ name: report, queue: "shop", every: 2000 }), (_, pkg) => post(report, pkg.id));

  await worker.run();
}

async function execute({ command, kind, job, group, key }: Command): Promise<string> {
  if (command === "cancel") {
    await client.cancel("shop", job);
    return "accepted";
  }
  const args = { job, at: kind === "payment" ? ISSUED : undefined };
  const submitted = await task(kind).submit(client, args, { id: job, group, uniqueKey: key });
  return submitted.duplicate ? "duplicate" : "accepted";
}

async function produce(): Promise<void> {
  for await (const line of createInterface({ input: process.stdin })) {
    console.log(await execute(JSON.parse(line)).catch((error) => `refused: ${error.name}`));
  }
}

await (process.argv[2] === "producer" ? produce() : work());
