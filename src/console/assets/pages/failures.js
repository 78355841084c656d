// What is failing? Dead, retrying and stranded packages, grouped by queue, origin queue and error.

import { actionLabel, confirmAction, isPermitted } from "../actions/selection.js";
import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { NO_MESSAGE, filterParams, pageFilter } from "../core/filter.js";
import { count, plural, withoutColours } from "../core/format.js";
import { SLOW, poll } from "../core/resource.js";
import { href, hrefWith } from "../core/router.js";
import { can } from "../core/session.js";
import { deadLetterQueueOf, unreadableNotice } from "../ui/dead-letters.js";
import { filterForm } from "../ui/filter-form.js";
import { originNote } from "../ui/package-table.js";
import { sorted, sorting, table, tableFooter } from "../ui/table.js";
import * as ui from "../ui/widgets.js";

/**
 * @import { Action, Selection } from "../actions/selection.js"
 * @import { Child } from "../core/dom.js"
 * @import { FailureGroup, Filter, Page } from "../core/types.js"
 * @typedef {FailureGroup & { condition: string, filter: Selection["filters"][number], nextAttemptTime?: string }} Row
 * @typedef {{ rows: Row[], partial: boolean, filters: Selection["filters"] }} Failures
 */

/** @type {[condition: string, action: Action][]} */
const OFFERED = [
  ["RETRYING", "RUN_NOW"],
  ["RETRYING", "CANCEL"],
  ["DEAD", "RETRY"],
  ["DEAD", "CANCEL_GRACEFULLY"],
  ["DEAD", "PURGE"],
  ["STRANDED", "CANCEL"],
];

/** @type {Record<string, (row: Row) => string | number>} */
const SORT_KEYS = {
  count: (row) => Number(row.count),
  state: (row) => row.condition,
  error: (row) => row.pattern,
  queue: (row) => row.queue,
  first: (row) => Date.parse(row.firstTime ?? ""),
  last: (row) => Date.parse(row.lastTime ?? ""),
};

/** @returns {Page} */
export function failuresPage() {
  const form = filterForm();
  const result = poll((signal) => form.debounce().then(() => loadFailures(pageFilter(), signal)), {
    every: SLOW,
    key: () => JSON.stringify(filterParams()),
  });
  const deadLetterQueue = poll((signal) => form.debounce().then(() => deadLetterQueueOf(pageFilter(), signal)), {
    every: SLOW,
    key: () => JSON.stringify(filterParams()),
    optional: true,
  });
  const view = () => [
    ui.pageHeader("Failures", {
      summary: ui.queueScope("/failures") || "Failed packages, grouped by error",
      actions: result.data && pageActions(result.data, result.isLoading),
    }),
    h(
      "div.card",
      null,
      form.view(),
      unreadableNotice(deadLetterQueue.data),
      ui.loaded(result, (data) => groupTable(data, result.isLoading)),
    ),
  ];
  return { title: "Failures", view };
}

/**
 * A queue's failures are those that it stores, and its dead letters in other queues.
 * @type {(filter: Filter, signal: AbortSignal) => Promise<Failures>}
 */
async function loadFailures(filter, signal) {
  if (!filter.queue || filter.originQueue) return loadGroups(filter, signal);
  const [stored, originated] = await Promise.all([
    loadGroups(filter, signal),
    loadGroups({ ...filter, queue: "", originQueue: filter.queue }, signal),
  ]);
  const moved = originated.rows.filter((row) => row.originQueue && row.originQueue !== row.queue);
  const queues = [...new Set(moved.map((row) => row.queue))];
  return {
    rows: [...stored.rows, ...moved],
    partial: stored.partial || originated.partial,
    filters: [...stored.filters, ...originated.filters.flatMap((each) => queues.map((queue) => ({ ...each, queue })))],
  };
}

/** @type {(filter: Filter, signal: AbortSignal) => Promise<Failures>} */
async function loadGroups(filter, signal) {
  const conditions = filter.conditions?.length ? filter.conditions : ["DEAD", "RETRYING", "STRANDED"];
  const request = { filter: { ...filter, conditions } };
  const { groups, partial, revision } = await call("SelectionService/GroupFailures", request, { signal });
  const rows = groups.map((each) => ({
    ...each.group,
    condition: each.filter.conditions?.[0] ?? "",
    filter: { ...each.filter, maxRevision: revision },
    nextAttemptTime: each.nextAttemptTime,
  }));
  return { rows, partial, filters: [{ ...filter, maxRevision: revision }] };
}

/** @type {(rows: Row[]) => number} */
const sum = (rows) => rows.reduce((total, row) => total + Number(row.count), 0);

/** @type {(data: Failures, disabled: boolean) => Child} Disabled while the rows belong to the previous filter. */
const pageActions = ({ rows, filters }, disabled) =>
  OFFERED.map(([condition, action]) => {
    const matching = rows.filter((row) => row.condition === condition);
    if (!matching.some((row) => isPermitted(action, row.queue, row.originQueue))) return undefined;
    const selection = {
      filters: filters
        .filter(({ queue }) => !queue || can("manage", queue))
        .map((filter) => ({ ...filter, conditions: [condition] })),
      shown: sum(matching),
    };
    const label = actionLabel(action, `all ${condition.toLowerCase()}`);
    return ui.button(label, () => confirmAction(action, selection), { disabled });
  });

/** @type {(row: Row, disabled: boolean) => Child} */
function rowActions(row, disabled) {
  const selection = { filters: [row.filter], shown: Number(row.count) };
  const offered = OFFERED.filter(
    ([condition, action]) => condition === row.condition && isPermitted(action, row.queue, row.originQueue),
  );
  return ui.inline(
    offered.map(([, action]) => ui.button(actionLabel(action), () => confirmAction(action, selection), { disabled })),
  );
}

/** @type {(data: Failures, isLoading: boolean) => Child} */
function groupTable({ rows, partial }, isLoading) {
  if (rows.length === 0 && !partial) {
    return Object.values({ ...filterParams(), queue: "" }).some(Boolean)
      ? ui.empty("No failures match the filter")
      : ui.empty("No dead or retrying packages", [
          "A package appears here after a failed attempt.",
          !can("read", "*/*") && " Dead letters appear only if your token can read their dead-letter queue.",
        ]);
  }
  const order = sorting("-count", Object.keys(SORT_KEYS));
  /** @type {(condition: string) => number} */
  const total = (condition) => sum(rows.filter((row) => row.condition === condition));
  return [
    table({
      label: "Failures",
      rows: sorted(rows, order, SORT_KEYS),
      order,
      key: ({ condition, queue, originQueue, pattern }) => `${condition} ${queue} ${originQueue} ${pattern}`,
      columns: [
        { label: "Packages", sort: "count", kind: "number", cell: countCell },
        { label: "State", sort: "state", cell: stateCell },
        { label: "Error", sort: "error", kind: "wide", cell: errorCell },
        { label: "Queue", sort: "queue", cell: queueCell },
        { label: "First", sort: "first", kind: "number", cell: (row) => ui.ago(row.firstTime) },
        { label: "Latest", sort: "last", kind: "number", cell: (row) => ui.ago(row.lastTime) },
        can("manage") && { label: "Actions", kind: "actions", cell: (row) => rowActions(row, isLoading) },
      ],
    }),
    tableFooter(
      [
        `${plural(sum(rows), "package")} in ${plural(rows.length, "group")}: `,
        `${count(total("DEAD"))} dead and ${count(total("RETRYING"))} retrying.`,
        total("STRANDED") > 0 &&
          ` ${count(total("STRANDED"))} stranded will return when their dependencies are retried.`,
        partial && " More match than this list can show. An action counts all of them before you confirm it.",
      ],
      undefined,
    ),
  ];
}

/** @type {(row: Row) => string} */
const listHref = ({ condition, queue, originQueue, pattern }) =>
  href("/packages", {
    ...filterParams(),
    state: condition.toLowerCase(),
    queue,
    origin: originQueue || queue,
    pattern: pattern || NO_MESSAGE,
  });

/** @type {(row: Row) => Child} */
const countCell = (row) =>
  h(
    "a",
    { href: listHref(row), title: "List these packages" },
    h("strong", null, count(row.count), row.partial && "+"),
  );

/** @type {(row: Row) => Child} */
const stateCell = ({ condition, nextAttemptTime }) => [
  ui.stateBadge(condition),
  nextAttemptTime && h("div.muted", null, "next ", ui.ago(nextAttemptTime)),
];

/** @type {(row: Row) => Child} */
const errorCell = (row) =>
  h(
    "details",
    null,
    h("summary.mono", null, row.pattern || NO_MESSAGE),
    row.message && ui.codeBlock(withoutColours(row.message)),
    ui.inline([
      ui.muted("Examples:"),
      row.ids.map((id) => ui.packageLink(row.queue, id)),
      ui.linkButton("List all", listHref(row)),
    ]),
  );

/** @type {(row: Row) => Child} */
const queueCell = ({ queue, originQueue }) => [
  h("a.clip", { href: hrefWith({ queue }), title: `Show only the failures in ${queue}` }, queue),
  originNote(originQueue),
];
