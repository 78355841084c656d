// What is failing? Dead packages, grouped by queue and error.

import { confirmBulk } from "../actions/failures.js";
import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { count, plural } from "../core/format.js";
import { SLOW, poll } from "../core/resource.js";
import { href, param } from "../core/router.js";
import { can } from "../core/session.js";
import { sorted, sorting, table, tableFooter } from "../ui/table.js";
import * as ui from "../ui/widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { FailureGroup, Page, Responses } from "../core/types.js"
 */

/** @type {Record<string, (group: FailureGroup) => string | number>} */
const SORT_KEYS = {
  count: (group) => Number(group.count),
  error: (group) => group.pattern,
  queue: (group) => group.queue,
  first: (group) => Date.parse(group.firstTime ?? ""),
  last: (group) => Date.parse(group.lastTime ?? ""),
};

/** @returns {Page} */
export function failuresPage() {
  const result = poll((signal) => call("FailureService/ListFailures", { queue: param("queue") }, { signal }), {
    every: SLOW,
    key: () => param("queue"),
  });

  function view() {
    const [queue, groups] = [param("queue"), result.data?.groups ?? []];
    const canActOnAll = queue && groups.length > 0 && can("manage", queue);
    return [
      ui.pageHeader("Failures", {
        summary: ui.queueScope("/failures") || "Dead packages and dead letters, grouped by error",
        actions: [
          ui.filterField("q", "Filter by error or queue"),
          canActOnAll && groups.every(canRetry) && ui.button("Retry all", () => confirmBulk("Retry", { queue })),
          canActOnAll && ui.button("Purge all", () => confirmBulk("Purge", { queue })),
        ],
      }),
      h("div.card", null, ui.loaded(result, groupTable)),
    ];
  }
  return { title: "Failures", view };
}

/** @type {(group: FailureGroup) => boolean} Dead letters return to their original queue, which must allow that. */
const canRetry = ({ originQueue }) => !originQueue || can("manage", originQueue) || can("submit", originQueue);

/** @param {Responses["FailureService/ListFailures"]} data */
function groupTable({ groups, partial }) {
  if (groups.length === 0 && !partial) {
    return ui.empty("No dead packages", "A package appears here when it has no attempts left or fails permanently.");
  }
  const text = param("q").toLowerCase();
  const rows = groups.filter((group) =>
    `${group.pattern} ${group.queue} ${group.originQueue}`.toLowerCase().includes(text),
  );
  const order = sorting("-count", Object.keys(SORT_KEYS));
  /** @type {(some: FailureGroup[]) => number} */
  const sum = (some) => some.reduce((total, group) => total + Number(group.count), 0);
  const [total, letters] = [sum(rows), sum(rows.filter((group) => group.originQueue))];
  const kinds = letters > 0 ? `: ${count(total - letters)} dead and ${plural(letters, "dead letter")}` : "";
  return [
    table({
      label: "Failures",
      rows: sorted(rows, order, SORT_KEYS),
      order,
      key: ({ queue, pattern }) => `${queue} ${pattern}`,
      columns: [
        {
          label: "Packages",
          sort: "count",
          kind: "number",
          cell: (group) => h("strong.bad", null, count(group.count), group.partial && "+"),
        },
        { label: "Error", sort: "error", kind: "wide", cell: errorCell },
        { label: "Queue", sort: "queue", cell: queueCell },
        { label: "First", sort: "first", kind: "number", cell: (group) => ui.ago(group.firstTime) },
        { label: "Latest", sort: "last", kind: "number", cell: (group) => ui.ago(group.lastTime) },
        can("manage") && { label: "Actions", kind: "actions", cell: groupActions },
      ],
    }),
    tableFooter(
      [
        `${plural(total, "package")} in ${plural(rows.length, "group")}${kinds}.`,
        partial && " There are more than this list can examine. Retry and purge count and include all of a group.",
      ],
      undefined,
    ),
  ];
}

/** @type {(group: FailureGroup) => Child} */
const errorCell = ({ queue, pattern, message, ids }) =>
  h(
    "details",
    null,
    h("summary.mono", null, pattern || "(no message)"),
    message && ui.codeBlock(message),
    ui.inline([ui.muted("Examples:"), ids.map((id) => ui.packageLink(queue, id))]),
  );

/** @type {(group: FailureGroup) => Child} */
const queueCell = ({ queue, originQueue }) => [
  h("a.clip", { href: href("/failures", { queue }), title: `Show only the failures in ${queue}` }, queue),
  originQueue && h("div.muted", null, ui.clipped(`from ${originQueue}`)),
];

/** @param {FailureGroup} group */
function groupActions(group) {
  const selector = { queue: group.queue, pattern: group.pattern };
  if (!can("manage", group.queue)) return undefined;
  return ui.inline([
    canRetry(group) && ui.button("Retry", () => confirmBulk("Retry", selector)),
    ui.button("Purge", () => confirmBulk("Purge", selector)),
  ]);
}
