// A page that lists schedules or batches in name order, a page at a time, with a filter by prefix.

import { h } from "../core/dom.js";
import { poll } from "../core/resource.js";
import { param } from "../core/router.js";
import { table, tableFooter, tokenLinks } from "./table.js";
import { empty, filterField, loaded, pageHeader } from "./widgets.js";

/** @import { Child } from "../core/dom.js" */

const PAGE_SIZE = 50;

/**
 * @template {{ name: string }} T
 * @param {object} list
 * @param {string} list.title
 * @param {string} list.summary
 * @param {(request: object, signal: AbortSignal) => Promise<{ rows: T[], nextPageToken: string }>} list.load
 * @param {(rows: T[]) => number} list.every The polling interval while these rows are shown.
 * @param {() => (import("./table.js").Column<T> | false)[]} list.columns
 * @param {() => Child} list.none The empty state.
 * @param {() => Child} [list.actions]
 * @returns {import("../core/types.js").Page}
 */
export function namedListPage({ title, summary, load, every, columns, none, actions }) {
  const request = () => ({ prefix: param("q").trim(), pageToken: param("page"), pageSize: PAGE_SIZE, staleOk: true });
  const result = poll((signal) => load(request(), signal), {
    key: () => JSON.stringify(request()),
    every: (data) => every(data?.rows ?? []),
  });

  /** @param {{ rows: T[], nextPageToken: string }} data */
  function list({ rows, nextPageToken }) {
    if (rows.length === 0 && !nextPageToken && !param("page"))
      return request().prefix
        ? empty("No matches", "The filter matches the start of a name, including its case.")
        : none();
    return [
      table({ label: title, rows, columns: columns(), key: ({ name }) => name }),
      tableFooter(`Showing ${rows.length}, in name order`, tokenLinks(nextPageToken)),
    ];
  }

  const view = () => [
    pageHeader(title, { summary, actions: [filterField("q", "Filter by name prefix"), actions?.()] }),
    h("div.card", null, loaded(result, list)),
  ];
  return { title, view };
}
