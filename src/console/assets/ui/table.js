// Tables with sortable columns, and links to further pages.

import { h } from "../core/dom.js";
import { hrefWith, param } from "../core/router.js";
import { linkButton, muted } from "./widgets.js";

/** @import { Child } from "../core/dom.js" */

/**
 * @template T
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: T) => Child} cell
 * @property {"number" | "actions" | "wide" | "text" | "check"} [kind] Numbers and actions align right. A wide column
 *   wraps, and a text column has a few lines.
 * @property {Child} [control] Shown in the heading, in place of the label.
 * @property {string} [sort] Value of the `sort` parameter, if the column can be sorted.
 */

/** @typedef {{ by: string, descending: boolean }} Sorting */

/**
 * Reads the `sort` parameter, in which a leading `-` means descending.
 * @param {string} fallback
 * @param {string[]} keys The valid sort keys.
 * @returns {Sorting}
 */
export function sorting(fallback, keys) {
  const value = keys.includes(param("sort").replace(/^-/, "")) ? param("sort") : fallback;
  return { by: value.replace(/^-/, ""), descending: value.startsWith("-") };
}

/**
 * @template T
 * @param {T[]} rows
 * @param {Sorting} order
 * @param {Record<string, (row: T) => string | number>} keys
 */
export function sorted(rows, { by, descending }, keys) {
  const key = keys[by] ?? (() => 0);
  return rows.toSorted((a, b) => (Number(key(a) > key(b)) - Number(key(a) < key(b))) * (descending ? -1 : 1));
}

/**
 * @template T
 * @param {{ label: string, columns: (Column<T> | false)[], rows: T[], key: (row: T) => string, order?: Sorting }} table
 */
export function table({ label, columns, rows, key, order }) {
  const shown = columns.filter((column) => column !== false);
  /** @type {(row: T) => Child} */
  const cells = (row) =>
    shown.map((column) => h("td", { class: column.kind, "data-label": column.label }, column.cell(row)));
  return h(
    "div.scroll",
    { tabindex: 0, role: "group", "aria-label": label },
    h(
      "table",
      { "aria-label": label },
      h(
        "thead",
        null,
        h(
          "tr",
          null,
          shown.map((column) => heading(column, order)),
        ),
      ),
      h(
        "tbody",
        null,
        rows.map((row) => h("tr", { key: key(row) }, cells(row))),
      ),
    ),
  );
}

/**
 * @param {Omit<Column<never>, "cell">} column
 * @param {Sorting} [order]
 */
function heading({ label, kind, sort, control }, order) {
  const props = { scope: "col", class: kind };
  if (control || kind === "actions") return h("th", props, h("span.hidden-label", null, label), control);
  if (!sort || !order) return h("th", props, label);
  const isCurrent = order.by === sort;
  const nextDescending = isCurrent ? !order.descending : kind === "number";
  return h(
    "th",
    { ...props, "aria-sort": isCurrent && (order.descending ? "descending" : "ascending") },
    h("a", { href: hrefWith({ sort: nextDescending ? `-${sort}` : sort, page: "" }) }, label),
  );
}

/** @type {(summary: Child, links: Child) => Child} */
export const tableFooter = (summary, links) => h("div.card-footer", null, muted(summary), h("div.inline", null, links));

/** @type {(nextPageToken: string) => Child} Links for a list whose `page` parameter is a page token. */
export const tokenLinks = (nextPageToken) => [
  param("page") && linkButton("First page", hrefWith({ page: "" })),
  nextPageToken && linkButton("Next page", hrefWith({ page: nextPageToken })),
];
