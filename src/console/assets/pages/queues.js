// What is backing up? One page of the queues, filtered and sorted by the server.

import { createQueue } from "../actions/queue.js";
import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, count, plural } from "../core/format.js";
import { SLOW, poll } from "../core/resource.js";
import { hrefWith, param } from "../core/router.js";
import { can } from "../core/session.js";
import { rateText } from "../core/settings.js";
import { QUEUE_COLUMNS, depth, queueTable } from "../ui/lists.js";
import { pollQuotas, quotaNotices } from "../ui/quotas.js";
import { sorting, table, tableFooter } from "../ui/table.js";
import {
  badge,
  button,
  card,
  clipped,
  empty,
  filterField,
  linkButton,
  loaded,
  muted,
  pageHeader,
} from "../ui/widgets.js";

/** @import { Page, Quota, QuotaPolicy, Responses } from "../core/types.js" */

const PAGE_SIZE = 50;

export const noQueues = () =>
  empty("No queues yet", "A queue holds packages until a worker completes them.", "wharf queue create jobs");

/** @returns {Page} */
export function queuesPage() {
  const order = () =>
    sorting(
      "-depth",
      QUEUE_COLUMNS.flatMap((column) => column.sort ?? []),
    );
  const page = () => Math.max(1, parseInt(param("page")) || 1);
  const request = () => ({
    contains: param("q").trim(),
    order: order().by.toUpperCase(),
    descending: order().descending,
    offset: (page() - 1) * PAGE_SIZE,
    pageSize: PAGE_SIZE,
  });
  const result = poll((signal) => call("InspectService/SearchQueues", request(), { signal }), {
    key: () => JSON.stringify(request()),
  });
  const quotas = pollQuotas();
  const policies = poll((signal) => call("CapacityService/ListQuotaPolicies", { staleOk: true }, { signal }), {
    every: SLOW,
    optional: true,
  });

  /** @param {Responses["InspectService/SearchQueues"]} data */
  function list({ queues, count: total }) {
    if (total === "0") return param("q") ? empty("No matching queues", "Try a shorter part of the name.") : noQueues();
    const { offset } = request();
    const range = queues.length > 0 ? `${count(offset + 1)}–${count(offset + queues.length)}` : "None";
    return [
      queueTable(queues, order()),
      tableFooter(`${range} of ${count(total)}`, [
        page() > 1 && linkButton("Previous page", hrefWith({ page: page() - 1 })),
        offset + PAGE_SIZE < Number(total) && linkButton("Next page", hrefWith({ page: page() + 1 })),
      ]),
    ];
  }

  function view() {
    const { data } = result;
    const summary = data && `${plural(depth(data.total), "unfinished package")} in ${plural(data.count, "queue")}`;
    return [
      pageHeader("Queues", {
        summary,
        actions: [filterField("q", "Filter by name"), can("manage") && button("Create queue", createQueue)],
      }),
      quotaNotices(quotas.data),
      h("div.card", null, loaded(result, list)),
      Boolean(quotas.data?.length) &&
        card(
          "Quotas",
          loaded(quotas, (rows) => quotaTable(rows, policies.data?.policies ?? [])),
        ),
    ];
  }
  return { title: "Queues", view };
}

/**
 * @param {Quota[]} quotas
 * @param {QuotaPolicy[]} policies
 */
function quotaTable(quotas, policies) {
  const byPattern = new Map(policies.map((policy) => [policy.pattern, policy]));
  /** @param {(policy: QuotaPolicy) => import("../core/dom.js").Child} cell */
  const ofPolicy = (cell) => (/** @type {Quota} */ quota) => {
    const policy = byPattern.get(quota.pattern);
    return policy && cell(policy);
  };
  /** @type {(value: string, limit: string | undefined, format: typeof count) => import("../core/dom.js").Child} */
  const used = (value, limit, format) => [format(value), muted(` / ${limit ? format(limit) : "no limit"}`)];
  return table({
    label: "Quotas",
    rows: quotas,
    key: (quota) => quota.pattern,
    columns: [
      { label: "Pattern", cell: (quota) => clipped(quota.pattern) },
      {
        label: "Status",
        cell: ({ usage }) => (usage.exhausted ? badge(`Exhausted: ${usage.exhausted}`, "bad") : badge("OK", "good")),
      },
      { label: "Packages", kind: "number", cell: (quota) => used(quota.usage.packages, quota.maxPackages, count) },
      { label: "Size", kind: "number", cell: (quota) => used(quota.usage.bytes, quota.maxBytes, bytes) },
      { label: "Queues", kind: "number", cell: (quota) => used(quota.usage.queues, quota.maxQueues, count) },
      { label: "Ceiling", kind: "number", cell: ofPolicy(ceilings) },
      { label: "Parked", kind: "number", cell: ofPolicy(({ parked }) => count(parked)) },
      {
        label: "Submit rate",
        kind: "number",
        cell: ofPolicy(({ submitRate }) => (submitRate ? rateText(submitRate) : muted("no limit"))),
      },
    ],
  });
}

/** @param {QuotaPolicy} policy */
const ceilings = ({ ceilingBytes, memoryCeilingBytes }) => [
  ceilingBytes && `${bytes(ceilingBytes)}, `,
  muted(`${bytes(memoryCeilingBytes)} in memory`),
];
