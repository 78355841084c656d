// Who is working? One page of the worker sessions.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { plural } from "../core/format.js";
import { poll } from "../core/resource.js";
import { param } from "../core/router.js";
import { workerName, workerTable } from "../ui/lists.js";
import { sorted, sorting, tableFooter, tokenLinks } from "../ui/table.js";
import { empty, filterField, loaded, pageHeader, queueScope } from "../ui/widgets.js";

/** @import { Page, Responses, Worker } from "../core/types.js" */

const PAGE_SIZE = 100;

/** @type {Record<string, (worker: Worker) => string | number>} */
const SORT_KEYS = {
  name: workerName,
  status: (worker) => worker.status,
  holding: (worker) => worker.leased,
  connected: (worker) => Date.parse(worker.openTime ?? ""),
};

/** @param {string} queue */
export function noWorkers(queue) {
  // The name can come from the URL, and must not add anything else to a command that the user copies.
  const name = /^\w[\w./-]*$/.test(queue) ? queue : "QUEUE";
  return empty(
    "No workers",
    "Packages wait until a worker connects. Start one:",
    `wharf work ${name} --exec ./handler`,
  );
}

/** @returns {Page} */
export function workersPage() {
  const request = () => ({ queue: param("queue"), pageToken: param("page"), pageSize: PAGE_SIZE, staleOk: true });
  const result = poll((signal) => call("QueueService/ListWorkers", request(), { signal }), {
    key: () => JSON.stringify(request()),
  });

  /** @param {Responses["QueueService/ListWorkers"]} data */
  function list({ workers, nextPageToken }) {
    const isPaged = Boolean(nextPageToken || param("page"));
    if (workers.length === 0 && !isPaged) return noWorkers(param("queue"));
    const text = param("q").toLowerCase();
    const rows = workers.filter((worker) =>
      [workerName(worker), ...worker.queues].join(" ").toLowerCase().includes(text),
    );
    const order = sorting("name", Object.keys(SORT_KEYS));
    const held = rows.reduce((sum, worker) => sum + worker.leased, 0);
    const summary = `${plural(rows.length, "worker")} holding ${plural(held, "package")}`;
    return [
      workerTable(sorted(rows, order, SORT_KEYS), order),
      tableFooter([summary, isPaged && ". The filter and sorting apply to this page only."], tokenLinks(nextPageToken)),
    ];
  }

  const view = () => [
    pageHeader("Workers", {
      summary: queueScope("/workers") || "Worker sessions and the packages that they hold",
      actions: filterField("q", "Filter by name or queue"),
    }),
    h("div.card", null, loaded(result, list)),
  ];
  return { title: "Workers", view };
}
