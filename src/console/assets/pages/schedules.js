// What runs when? The list of schedules, and the page of one schedule.

import { createSchedule, scheduleButtons, warningsAbout } from "../actions/schedule.js";
import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { count, seconds, span, withoutColours } from "../core/format.js";
import { FAST, SLOW, poll } from "../core/resource.js";
import { href, packageHref } from "../core/router.js";
import { can, now } from "../core/session.js";
import { durationText } from "../core/settings.js";
import { recurrence } from "../core/topology.js";
import { dimZero } from "../ui/lists.js";
import { namedListPage } from "../ui/named-list.js";
import { suspensionNotice } from "../ui/owners.js";
import { packageList } from "../ui/package-list.js";
import { REDACTED, bytesCard } from "../ui/payload.js";
import { schedulerCards } from "../ui/schedulers.js";
import * as ui from "../ui/widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { Page, Schedule } from "../core/types.js"
 * @import { Column } from "../ui/table.js"
 */

/** Time for the leader to run an occurrence, and for this node to apply it. */
const RUN_DELAY_MS = 500;

/** @type {[label: string, field: "fired" | "skipped" | "missed" | "failed", meaning: string][]} */
const COUNTS = [
  ["Fired", "fired", "a package was created"],
  ["Skipped", "skipped", "the previous run was unfinished, no worker could run it, or the id or unique key was taken"],
  ["Missed", "missed", "superseded by a later run during downtime"],
  ["Failed", "failed", "the package was rejected"],
];

/**
 * Schedules rarely change between their runs, so the next poll is timed to follow the earliest run.
 * @param {Schedule[]} schedules
 */
function untilNextRun(schedules) {
  const delays = schedules.flatMap(({ nextTimes: [next] }) => (next ? Date.parse(next) - now() + RUN_DELAY_MS : []));
  return Math.max(FAST, Math.min(SLOW, ...delays));
}

/** @returns {Page} */
export function schedulesPage() {
  const schedulers = schedulerCards();
  const list = namedListPage({
    title: "Schedules",
    summary: "Packages that are submitted at recurring times",
    async load(request, signal) {
      const { schedules, nextPageToken } = await call("ScheduleService/ListSchedules", request, { signal });
      return { rows: schedules, nextPageToken };
    },
    every: untilNextRun,
    columns,
    none: () =>
      ui.empty(
        "No schedules",
        "A schedule submits a package by a cron expression or at an interval.",
        "wharf schedule create report --queue jobs --cron '0 9 * * MON-FRI' --payload '{}'",
      ),
    actions: () => can("manage") && ui.button("Create schedule", createSchedule, { class: "primary" }),
  });
  return { ...list, view: () => [list.view(), schedulers()] };
}

/** @returns {(Column<Schedule> | false)[]} */
const columns = () => [
  { label: "Schedule", cell: nameCell },
  { label: "Runs", cell: (row) => [h("code.clip", null, recurrence(row)), h("div.muted", null, row.timeZone)] },
  { label: "Next run", cell: (row) => stoppedBadge(row) || ui.ago(row.nextTimes[0]) },
  { label: "Last package", cell: lastRunCell },
  ...COUNTS.map(countColumn),
  can("manage") && { label: "Actions", kind: "actions", cell: (row) => ui.inline([scheduleButtons(row)]) },
];

/** @type {(count: (typeof COUNTS)[number]) => Column<Schedule>} */
const countColumn = ([label, field]) => ({ label, kind: "number", cell: (row) => dimZero(count(row[field])) });

/** @type {(schedule: Schedule) => Child} Why it creates no packages, if that is so. */
const stoppedBadge = ({ paused, suspended }) =>
  suspended ? ui.badge("Suspended", "bad") : paused && ui.badge("Paused", "warn");

/** @type {(schedule: Schedule) => Child} */
const nameCell = ({ name, package: { queue } }) => [
  ui.scheduleLink(name),
  h("div.muted", null, ui.clipped(`to ${queue}`)),
];

/** @type {(schedule: Schedule) => Child} */
const lastRunCell = ({ lastQueue, lastId, lastTime, lastError, unrunnable }) => [
  lastId ? h("a", { href: packageHref(lastQueue, lastId) }, ui.ago(lastTime)) : ui.muted("None yet"),
  lastError && h("div", null, ui.badge(lastError, "bad")),
  unrunnable && h("div", { title: withoutColours(unrunnable) }, ui.badge("No worker can run it", "bad")),
];

/**
 * @param {string} name
 * @returns {Page}
 */
export function schedulePage(name) {
  const result = poll(
    async (signal) => (await call("ScheduleService/GetSchedule", { name, staleOk: true }, { signal })).schedule,
    { every: (data) => untilNextRun(data ? [data] : []) },
  );
  const payloadCard = bytesCard("Payload");
  const none = ui.empty("No stored runs", "Finished packages are removed after their queue's retention time.");
  const packages = packageList({ schedule: name }, "all", none);

  /** @param {Schedule} schedule */
  function content(schedule) {
    const { lastError, unrunnable, redacted, package: item } = schedule;
    return [
      warningsAbout(schedule).map((text) => ui.notice("warn", "Saved, but this may be a mistake", ui.withCode(text))),
      lastError && ui.notice("bad", "The package of the latest run was rejected", h("code", null, lastError)),
      unrunnable &&
        ui.notice(
          "bad",
          "No worker can run the latest package",
          h("code", null, withoutColours(unrunnable)),
          "Deploy a worker that can run it, or correct the schedule's package.",
        ),
      suspensionNotice(schedule),
      h(
        "div.columns",
        null,
        h("div.stack", null, ui.factsCard("Runs", runs(schedule)), ui.factsCard("Counts", counts(schedule))),
        h(
          "div.stack",
          null,
          ui.factsCard("Definition", definition(schedule)),
          payloadCard(item.payload, item.contentType, redacted ? REDACTED : "Empty."),
        ),
      ),
      ui.card("Recent runs", packages()),
    ];
  }

  function view() {
    const schedule = result.data;
    return [
      ui.pageHeader(name, {
        trail: [["Schedules", href("/schedules")]],
        badges: schedule && stoppedBadge(schedule),
        actions: schedule && scheduleButtons(schedule, () => location.replace(href("/schedules"))),
      }),
      ui.loaded(result, content),
    ];
  }
  return { title: name, view };
}

/** @type {(schedule: Schedule) => [string, Child][]} */
const runs = ({ paused, suspended, nextTimes, lastQueue, lastId, lastTime }) => [
  [
    "Next runs",
    suspended || paused
      ? ui.muted(`None while ${suspended ? "suspended" : "paused"}`)
      : nextTimes.map((time) => h("div", null, ui.fullTime(time))),
  ],
  ["Last package", lastId ? ui.packageLink(lastQueue, lastId) : ui.muted("None yet")],
  ["Submitted", ui.fullTime(lastTime)],
];

/** @type {(schedule: Schedule) => [string, Child][]} */
const counts = (schedule) =>
  COUNTS.map(([label, field, meaning]) => [label, [count(schedule[field]), ui.muted(` · ${meaning}`)]]);

/** @type {(schedule: Schedule) => [string, Child][]} */
const definition = (schedule) => {
  const { cron, timeZone, overlap, package: item } = schedule;
  return [
    ["Runs", h("code", null, recurrence(schedule))],
    ["Time zone", cron && (timeZone || "UTC")],
    ["Overlap", overlap === "ALLOW" ? "Allowed" : "Skips a run while the previous one is unfinished"],
    ["Owner", schedule.owner],
    ["Queue", ui.queueLink(item.queue)],
    ["Kind", item.kind],
    ["Group", item.groupKey],
    ["Unique key", item.uniqueKey],
    ["Unique within", item.uniqueKey && (item.uniquePerKind ? "This kind" : "The queue")],
    ["Debounce", item.debounce && durationText(item.debounce.delay)],
    ["Debounce max wait", item.debounce?.maxWait && durationText(item.debounce.maxWait)],
    ["Priority", item.priority],
    ["Max attempts", item.maxAttempts],
    ["Delay", item.delay && span(seconds(item.delay))],
    ["Time to live", item.ttl && span(seconds(item.ttl))],
    ["Reply to", item.replyTo && ui.queueLink(item.replyTo)],
    ["Forward to", item.forwardTo],
    ["Labels", ui.labelList(item.labels)],
  ];
};
