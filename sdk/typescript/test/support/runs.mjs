import { resolveConfig } from "../../dist/config.js";
import { Nodes } from "../../dist/transport/nodes.js";
import { READ, unary } from "../../dist/transport/unary.js";
import { until } from "./cluster.mjs";

/** The package's runs with their logs, once the node's history has one. */
export async function runs({ addr }, { queue, id }) {
  const nodes = new Nodes(resolveConfig({ addr }), () => true);
  return until(async () => {
    const { jobs } = await unary(nodes, "HistoryService/GetJobHistory", { queue, id }, READ, { timeout: 120_000 });
    return jobs[0]?.runs.length > 0 && jobs[0].runs;
  }).finally(() => nodes.close());
}
