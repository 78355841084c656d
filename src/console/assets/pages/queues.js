// What is backing up? One page of the queues, filtered and sorted by the server.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { count, plural } from "../core/format.js";
import { poll } from "../core/resource.js";
import { hrefWith, param } from "../core/router.js";
import { QUEUE_COLUMNS, depth, queueTable } from "../ui/lists.js";
import { sorting, tableFooter } from "../ui/table.js";
import { empty, filterField, linkButton, loaded, pageHeader } from "../ui/widgets.js";

/** @import { Page, Responses } from "../core/types.js" */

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
      pageHeader("Queues", { summary, actions: filterField("q", "Filter by name") }),
      h("div.card", null, loaded(result, list)),
    ];
  }
  return { title: "Queues", view };
}
