// What did a job do? The choice of a queue, and the search of its history.

import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { fieldValues } from "../core/filter.js";
import { NONE, capitalized, count, dateTime, plural, seconds, span } from "../core/format.js";
import { searchHistory } from "../core/history.js";
import { SLOW, poll } from "../core/resource.js";
import { historyHref, href, hrefWith, packageHref, param, queueHref, route } from "../core/router.js";
import { can } from "../core/session.js";
import { filterForm } from "../ui/filter-form.js";
import { errorText } from "../ui/package-table.js";
import { detailsAdvice, gapNotice, pollQueue, recordedText } from "../ui/recording.js";
import { table, tableFooter } from "../ui/table.js";
import * as ui from "../ui/widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { FilterField } from "../core/filter.js"
 * @import { Matches } from "../core/history.js"
 * @import { HistoryEntry, Page } from "../core/types.js"
 */

const QUEUES_SHOWN = 50;
/** The tabs, by the value of the `state` parameter. */
const STATES = ["all", "completed", "dead", "cancelled", "expired"];
/** @type {FilterField<string>[]} */
const FIELDS = [
  { name: "contains", key: "contains", label: "Payload contains" },
  { name: "kind", key: "kind", label: "Kind" },
  { name: "labels", key: "labels", label: "Labels", hint: "key=value, key=value" },
  { name: "since", key: "since", label: "Finished since", isTime: true },
  { name: "until", key: "until", label: "Finished before", isTime: true },
  { name: "id", key: "id", label: "Id" },
];
const COMMON_FIELDS = ["contains", "kind", "labels", "since", "until"];

/** @returns {Page} */
export function historyQueuesPage() {
  const list = poll(
    (signal) => call("InspectService/SearchQueues", { contains: param("q"), pageSize: QUEUES_SHOWN }, { signal }),
    { every: SLOW, key: () => param("q") },
  );
  /** @type {(name: string) => Child} Keeps the conditions with which another page linked here. */
  const link = (name) =>
    h("a.clip", { href: historyHref(name, { ...Object.fromEntries(route().query), q: "" }), title: name }, name);
  const view = () => [
    ui.pageHeader("History", {
      summary: "Choose a queue to search its finished jobs",
      actions: ui.filterField("q", "Filter by name"),
    }),
    h(
      "div.card",
      null,
      ui.loaded(list, ({ queues, count: total }) => [
        queues.length === 0
          ? ui.empty("No queues")
          : table({
              label: "Queues",
              rows: queues,
              key: ({ name }) => name,
              columns: [
                { label: "Queue", cell: ({ name }) => link(name) },
                { label: "Records", cell: ({ settings }) => recordedText(settings) },
              ],
            }),
        Number(total) > queues.length && tableFooter(`The first ${queues.length} of ${count(total)} queues`, null),
      ]),
    ),
  ];
  return { title: "History", view };
}

/**
 * The results do not poll, because a search can examine many packages.
 * @param {string} name
 * @returns {Page}
 */
export function historyPage(name) {
  const form = filterForm({}, FIELDS, COMMON_FIELDS);
  const queue = pollQueue(() => name);
  const matches = poll((signal) => form.debounce().then(() => searchHistory(conditions(name), param("page"), signal)), {
    every: Infinity,
    key: () => route().query.toString(),
  });

  /** @param {Matches} found */
  function content({ entries, nextPageToken, gaps, withoutPayload, ...coverage }) {
    // A gap is detected after it has occurred, so one that was detected before `since` hides no match.
    const relevantGaps = gaps.filter((gap) => !(Date.parse(gap.time) < Date.parse(param("since"))));
    return [
      withoutPayload > 0 &&
        ui.notice(
          "warn",
          `${plural(withoutPayload, "job")} had no payload to search`,
          "A payload is missing if it was not recorded, was larger than 64 KiB, or fell into a gap.",
        ),
      gapNotice(relevantGaps, "Jobs that finished in a gap are missing."),
      entries.length > 0 ? historyTable(entries) : ui.empty(nextPageToken ? "No matches so far" : "No matching jobs"),
      tableFooter(coverageText(coverage), [
        ui.button("Refresh", () => matches.refresh()),
        param("page") && ui.linkButton("First page", hrefWith({ page: "" })),
        nextPageToken && ui.linkButton("Search further back", hrefWith({ page: nextPageToken })),
      ]),
    ];
  }

  /** @type {(state: string) => Child} */
  const tab = (state) =>
    h(
      "a",
      { href: hrefWith({ state, page: "" }), "aria-current": state === currentState() && "true" },
      capitalized(state),
    );

  function view() {
    const advice = detailsAdvice(queue.data);
    return [
      ui.pageHeader(`History of ${name}`, {
        trail: [["History", href("/history")]],
        summary: queue.data && `Records: ${recordedText(queue.data.settings).toLowerCase()}`,
        actions: queue.data && ui.linkButton("Open the queue", queueHref(name)),
      }),
      advice && ui.notice("neutral", "This queue records no payloads or logs", advice),
      h(
        "div.card",
        null,
        h("nav.tabs", { "aria-label": "Job state" }, STATES.map(tab)),
        form.view(),
        ui.loaded(matches, content),
      ),
    ];
  }
  return { title: `History of ${name}`, view };
}

const currentState = () => param("state").toLowerCase() || "all";

/**
 * The conditions in the URL.
 * @param {string} queue
 */
function conditions(queue) {
  const state = currentState();
  if (!STATES.includes(state)) throw new ApiError(400, "BAD_FIELD", `\`${state}\` is not a state. Choose a tab.`);
  if (param("contains") && !can("read-payload", queue))
    throw new ApiError(
      403,
      "PERMISSION_DENIED",
      "Searching payloads needs the permission read-payload for this queue.",
    );
  return { ...fieldValues(FIELDS), queue, states: state === "all" ? [] : [state.toUpperCase()] };
}

/** @param {Pick<Matches, "examined" | "node" | "oldestTime">} coverage */
function coverageText({ examined, node, oldestTime }) {
  const reach = oldestTime ? `, back to ${dateTime(Date.parse(oldestTime))}` : "";
  return `Newest first. Searched ${plural(examined, "job")} on node ${node}${reach}`;
}

/** @param {HistoryEntry[]} entries */
function historyTable(entries) {
  /** @param {HistoryEntry} entry */
  function lastRun({ attempts }) {
    const duration = attempts.at(-1)?.runDuration;
    return duration ? span(seconds(duration)) : ui.muted(NONE);
  }
  return table({
    label: "History",
    rows: entries,
    key: ({ package: { id, revision } }) => `${id} ${revision}`,
    columns: [
      {
        label: "Id",
        kind: "text",
        cell: ({ package: { queue, id, createTime } }) =>
          h("a.clip.mono", { href: packageHref(queue, id, { created: createTime }), title: id }, id),
      },
      { label: "State", cell: (entry) => ui.stateBadge(entry.package.state) },
      { label: "Kind", cell: (entry) => ui.clipped(entry.package.kind) },
      entries.some(errorText) && { label: "Last error", kind: "text", cell: (entry) => ui.clipped(errorText(entry)) },
      { label: "Attempts", kind: "number", cell: (entry) => entry.package.attempts },
      { label: "Last run", kind: "number", cell: lastRun },
      {
        label: "Finished",
        kind: "number",
        cell: ({ package: { finishTime } }) => (finishTime ? dateTime(Date.parse(finishTime)) : ui.muted("Not yet")),
      },
    ],
  });
}
