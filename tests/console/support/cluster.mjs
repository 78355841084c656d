// A cluster on loopback, driven through its HTTP API.

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { Cluster, launch, until } from "../../../sdk/typescript/test/support/cluster.mjs";

export { until };

export const base64 = (data) => Buffer.from(data).toString("base64");

export class TestCluster {
  /** Sent with every call, once authentication is enabled. */
  token = "";
  /** The URL of each node's console, by node id. */
  urls = new Map();

  static async start(size = 3) {
    const cluster = new TestCluster();
    cluster.nodes = await Cluster.start(size);
    for (let node = 1; node <= size; node++) {
      const log = () => readFileSync(join(cluster.nodes.directory, `${node}.log`), "utf8");
      const [, address] = await until(() => /admin="?([\d.]+:\d+)/.exec(log()));
      cluster.urls.set(node, `http://${address}/`);
    }
    for (const url of cluster.urls.values()) {
      await until(async () => {
        const { waiting, members } = await cluster.call("ClusterService/GetStatus", {}, url);
        return (
          !waiting && members.filter((member) => member.voter && member.reachable && member.adminAddr).length === size
        );
      });
    }
    return cluster;
  }

  /** The URL of a running node. */
  get url() {
    return this.urls.values().next().value;
  }

  /** Calls an RPC, such as `QueueService/GetQueue`, and repeats it while there is no leader. */
  call(method, request = {}, url = this.url) {
    const headers = {
      "Content-Type": "application/json",
      ...(this.token && { Authorization: `Bearer ${this.token}` }),
    };
    return until(async () => {
      const response = await fetch(`${url}wharf.v1.${method}`, {
        method: "POST",
        headers,
        body: JSON.stringify(request),
      });
      const body = await response.json();
      if (!response.ok && body.reason !== "NO_LEADER") throw new Error(`${method}: ${JSON.stringify(body)}`);
      return response.ok && body;
    });
  }

  /** Makes a change, and waits until every running node has applied it, because the console reads local state. */
  async change(method, request) {
    const response = await this.call(method, request);
    for (const url of this.urls.values()) {
      await until(
        async () =>
          Number((await this.call("ClusterService/GetStatus", {}, url)).revision) >= Number(response.revision),
      );
    }
    return response;
  }

  createQueue(name, settings) {
    return this.change("QueueService/CreateQueue", { name, settings: { lease: "3600s", ...settings } });
  }

  /** Each item is an id or a `NewPackage`. */
  async submit(queue, items) {
    const packages = items.map((item) => ({ queue, ...(typeof item === "string" ? { id: item } : item) }));
    await this.change("PackageService/Submit", { packages, atomic: true });
  }

  /** Leases exactly `count` packages to a worker, and returns their queues, ids and fences. */
  async lease(queue, count = 1, worker = { worker: "tester", session: `session of ${queue.slice(0, 100)}` }) {
    const leases = [];
    await until(async () => {
      const request = { ...worker, queues: [queue], max: count - leases.length, wait: "5s" };
      const { deliveries } = await this.change("WorkerService/LeasePackages", request);
      return leases.push(...deliveries.map(({ fence, package: { id } }) => ({ queue, id, fence }))) === count;
    });
    return leases;
  }

  /** Fails the queue's next packages, one for each message. */
  async fail(queue, messages, options = { permanent: true }) {
    for (const [index, lease] of (await this.lease(queue, messages.length)).entries()) {
      await this.change("WorkerService/FailPackage", { failed: { ...lease, message: messages[index], ...options } });
    }
  }

  async queue(name) {
    return (await this.call("QueueService/GetQueue", { name })).queue;
  }

  async package(queue, id) {
    return (await this.call("PackageService/GetPackage", { queue, id, withPayload: true })).package;
  }

  /** Waits for a running leader, and returns its id. */
  leader() {
    return until(async () => {
      const leader = Number((await this.call("ClusterService/GetStatus")).leader);
      return this.urls.has(leader) && leader;
    });
  }

  /** Starts a `wharf` command, such as a worker, and returns its process. */
  launch(...args) {
    const options = { cwd: this.nodes.directory, env: { WHARF_ADDR: this.nodes.addr }, stdio: "ignore" };
    return launch(process.env.WHARF_BIN, args, options);
  }

  kill(node) {
    this.urls.delete(node);
    return this.nodes.kill(node);
  }
}
