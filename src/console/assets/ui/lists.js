// The tables of queues and workers, which several pages show.

import { pauseButton } from "../actions/queue.js";
import { drainButton } from "../actions/worker.js";
import { h } from "../core/dom.js";
import { NONE, count, deadJobs, rate } from "../core/format.js";
import { href, workerHref } from "../core/router.js";
import { can } from "../core/session.js";
import { oldestAge, timeToDrain } from "./activity.js";
import { queuePauseBadges } from "./pauses.js";
import { table } from "./table.js";
import { ago, badge, clipped, inline, meter, muted, queueLink, stateBadge } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Queue, Stats, Worker } from "../core/types.js"
 * @import { Column, Sorting } from "./table.js"
 */

const MAX_QUEUES_PER_WORKER = 3;

/** @type {(text: string) => Child} */
export const dimZero = (text) => (text === "0" || text === NONE ? muted(text) : text);

/** @type {(stats: Stats) => number} */
export const depth = (stats) => Number(stats.ready) + Number(stats.scheduled) + Number(stats.leased);

/** @type {(label: string, sort: string, text: (stats: Stats) => string) => Column<Queue>} */
const statColumn = (label, sort, text) => ({ label, sort, kind: "number", cell: ({ stats }) => dimZero(text(stats)) });

/** @type {Column<Queue>[]} Each `sort` is a `SearchQueuesRequest.Order` in lower case. */
export const QUEUE_COLUMNS = [
  {
    label: "Queue",
    sort: "name",
    cell: (queue) => h("span.inline.wrap", null, queueLink(queue.name), queueBadges(queue)),
  },
  statColumn("Depth", "depth", (stats) => count(depth(stats))),
  statColumn("Ready", "ready", (stats) => count(stats.ready)),
  statColumn("Scheduled", "scheduled", (stats) => count(stats.scheduled)),
  statColumn("Leased", "leased", (stats) => count(stats.leased)),
  {
    label: "Dead",
    sort: "dead",
    kind: "number",
    cell: ({ name, stats }) =>
      deadJobs(stats) === 0
        ? muted("0")
        : h("a.bad", { href: href("/failures", { queue: name }) }, count(deadJobs(stats))),
  },
  statColumn("Oldest", "oldest_ready_age", oldestAge),
  statColumn("In/s", "submit_rate", (stats) => rate(stats.submitRate)),
  statColumn("Done/s", "complete_rate", (stats) => rate(stats.completeRate)),
  statColumn("Fail/s", "fail_rate", (stats) => rate(stats.failRate)),
  statColumn("Workers", "workers", (stats) => count(stats.workers)),
  statColumn("Drains in", "time_to_drain", timeToDrain),
];

/** @type {(queue: Queue) => Child} */
export const queueBadges = ({ name, paused, sealed, ended, stats }) => [
  queuePauseBadges(paused, stats),
  stats.throttled && badge("Rate limited", "violet"),
  Number(stats.retrying) > 0 &&
    h(
      "a.badge.warn",
      { href: href("/packages", { queue: name, state: "retrying" }) },
      `${count(stats.retrying)} retrying`,
    ),
  sealed && badge(ended ? "Ended" : "Sealed"),
];

/**
 * @param {Queue[]} rows
 * @param {Sorting} [order] Set on the page that manages queues, which also has their actions.
 */
export function queueTable(rows, order) {
  /** @type {Column<Queue>} */
  const actions = { label: "Actions", kind: "actions", cell: pauseButton };
  const columns = [...QUEUE_COLUMNS, order !== undefined && can("manage") && actions];
  return table({ label: "Queues", columns, rows, order, key: (queue) => queue.name });
}

/** @type {(worker: Worker) => string} */
export const workerName = ({ worker, session }) => worker || session;

/** @type {(worker: Worker) => Child} */
const workerQueues = ({ queues, otherQueues }) =>
  inline([
    queues.slice(0, MAX_QUEUES_PER_WORKER).map(queueLink),
    queues.length > MAX_QUEUES_PER_WORKER && muted(`+${queues.length - MAX_QUEUES_PER_WORKER}`),
    otherQueues && muted("and others"),
  ]);

/** @type {(worker: Worker) => Child} What a worker holds beyond its concurrency is prefetched. */
export function workerLoad({ leased, concurrency, maxInFlight }) {
  const slots = concurrency || Math.max(maxInFlight, leased);
  const running = Math.min(leased, slots);
  return [
    `${count(running)} of ${count(slots)}`,
    leased > running && muted(` + ${count(leased - running)} prefetched`),
    meter(running / (slots || 1)),
  ];
}

/**
 * @param {Worker[]} rows
 * @param {Sorting} [order]
 */
export function workerTable(rows, order) {
  return table({
    label: "Workers",
    rows,
    order,
    key: (worker) => worker.session,
    columns: [
      {
        label: "Worker",
        sort: "name",
        cell: (worker) => h("a.clip", { href: workerHref(worker.session), title: worker.session }, workerName(worker)),
      },
      { label: "Status", sort: "status", cell: ({ status }) => stateBadge(status) },
      { label: "Queues", cell: workerQueues },
      { label: "Kinds", cell: ({ kinds }) => (kinds.length > 0 ? clipped(kinds.join(", ")) : muted("All")) },
      { label: "Running", sort: "holding", kind: "number", cell: workerLoad },
      { label: "Connected", sort: "connected", kind: "number", cell: ({ openTime }) => ago(openTime) },
      can("manage") && { label: "Actions", kind: "actions", cell: drainButton },
    ],
  });
}
