// One queue: its figures, packages, groups, workers and settings.

import { deleteQueue, editSettings, pauseButton, submitPackage } from "../actions/queue.js";
import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, count, heldPackages, plural, words } from "../core/format.js";
import { matchesQueue } from "../core/permissions.js";
import { SLOW, poll } from "../core/resource.js";
import { historyHref, href } from "../core/router.js";
import { can } from "../core/session.js";
import { SETTING_GROUPS, settingText } from "../core/settings.js";
import { activityCharts, statTiles } from "../ui/activity.js";
import { groupList } from "../ui/group-list.js";
import { queueBadges, workerTable } from "../ui/lists.js";
import { loadOrphans, suspensionNotice } from "../ui/owners.js";
import { packageList } from "../ui/package-list.js";
import { pollQuotas, quotaNotices } from "../ui/quotas.js";
import { table, tableFooter } from "../ui/table.js";
import {
  badge,
  button,
  card,
  clipped,
  codeBlock,
  empty,
  facts,
  linkButton,
  loaded,
  muted,
  notice,
  pageHeader,
  queueLink,
} from "../ui/widgets.js";
import { noWorkers } from "./workers.js";

/** @import { Drift, Page, Queue, Reference, Responses, Settings } from "../core/types.js" */

const WORKERS_SHOWN = 10;
const REFERENCES_SHOWN = 50;

/**
 * @param {string} name
 * @returns {Page}
 */
export function queuePage(name) {
  const queue = poll(
    async (signal) => (await call("QueueService/GetQueue", { name, staleOk: true }, { signal })).queue,
  );
  const workers = poll((signal) =>
    call("QueueService/ListWorkers", { queue: name, pageSize: WORKERS_SHOWN, staleOk: true }, { signal }),
  );
  const references = poll(
    (signal) =>
      call("AccessService/ListReferences", { queue: name, pageSize: REFERENCES_SHOWN, staleOk: true }, { signal }),
    { every: SLOW, optional: true },
  );
  const target = () => queue.data?.settings.deadLetterQueue;
  const orphan = poll(async (signal) => (target() ? (await loadOrphans(signal, target()))("QUEUE", name) : undefined), {
    every: SLOW,
    key: () => target() && queue.data?.revision,
    optional: true,
  });
  const quotas = pollQuotas();
  const none = empty("No unfinished packages", "Submit one from the command line:", `wharf submit ${name} 'hello'`);
  const packages = packageList({ queue: name }, "unfinished", none);
  const charts = activityCharts(name);
  const groups = groupList(queue);

  function view() {
    const { data } = queue;
    const canManage = can("manage", name);
    return [
      pageHeader(name, {
        trail: [["Queues", href("/queues")]],
        badges: data && queueBadges(data),
        summary: data && [
          `${plural(data.stats.workers, "worker")} · ${bytes(data.stats.bytes)} stored`,
          Number(data.stats.groups) > 0 && ` · ${plural(data.stats.groups, "group")}`,
          data.settings.deadLetterQueue &&
            (orphan.data?.suspended
              ? [" · dead letters to ", queueLink(data.settings.deadLetterQueue), " are suspended"]
              : [" · dead letters go to ", queueLink(data.settings.deadLetterQueue)]),
        ],
        actions: data && [
          linkButton("Search history", historyHref(name)),
          pauseButton(data),
          canManage && button("Edit settings", () => editSettings(data)),
          canManage && button("Delete queue", () => deleteQueue(name)),
          can("submit", name) && button("Submit a package", () => submitPackage(name), { class: "primary" }),
        ],
      }),
      loaded(queue, ({ stats, settings, unservedKinds, drift = [] }) => [
        limitNotice(stats, settings),
        // A limit on the number of queues refuses no submit to an existing one.
        quotaNotices(
          quotas.data?.filter(({ pattern, usage }) => usage.exhausted !== "queues" && matchesQueue(pattern, name)),
        ),
        suspensionNotice(orphan.data, "The dead-letter setting is suspended, so dead packages stay in this queue"),
        unservedNotice(unservedKinds),
        driftNotice(drift),
        statTiles(stats, name),
        charts(),
        card("Packages", packages()),
        groups(),
        card(
          "Workers",
          loaded(workers, (list) => (list.workers.length > 0 ? workerTable(list.workers) : noWorkers(name))),
          workers.data?.nextPageToken && h("a", { href: href("/workers", { queue: name }) }, "All workers"),
        ),
        Boolean(references.data?.references.length) && card("Referenced by", loaded(references, referenceTable)),
        card(
          "Settings",
          settingsList(settings),
          h("a", { href: href("/flow", { q: name }) }, "Schedules, routes and alerts"),
        ),
      ]),
    ];
  }
  return { title: name, view };
}

/**
 * @param {Queue["stats"]} stats
 * @param {Settings} settings
 */
function limitNotice(stats, { maxPackages, maxBytes }) {
  const [held, size] = [heldPackages(stats), Number(stats.bytes)];
  const remedy = "Remedy: let workers catch up, retry or purge dead packages, or raise the limit.";
  if (held >= Number(maxPackages))
    return notice(
      "warn",
      `Submits are refused: the queue has reached Max packages (${count(Number(maxPackages))})`,
      remedy,
    );
  // `bytes` includes finished packages, which do not count against the limit, so this cannot be certain.
  const mayBeFull = held > 0 && size + size / held > Number(maxBytes);
  return (
    mayBeFull &&
    notice(
      "warn",
      `Submits may be refused: the queue stores ${bytes(size)}, and Max total size is ${bytes(Number(maxBytes))}`,
      "The stored size includes finished packages, which do not count against the limit.",
      remedy,
    )
  );
}

/** @param {string[]} kinds */
function unservedNotice(kinds) {
  const names = kinds.map((kind, index) => [index > 0 && ", ", kind ? h("code", null, kind) : "(no kind)"]);
  const advice = "Check their spelling, or start a worker that takes them.";
  return kinds.length > 0 && notice("warn", "These kinds have ready packages and no worker", names, advice);
}

/** @param {Drift[]} drift */
function driftNotice(drift) {
  const lines = drift.map(({ setting, actual, declared }) => [
    [h("code", null, setting), " is ", h("code", null, actual), ", but "],
    Object.entries(declared).map(([application, value], index) => [
      [index > 0 && " and ", h("bdi", null, application), " declares ", h("code", null, value)],
    ]),
  ]);
  const advice = "Edit the settings, or change the application's code.";
  return drift.length > 0 && notice("warn", "These settings differ from their declaration", ...lines, advice);
}

/** @param {Responses["AccessService/ListReferences"]} page */
function referenceTable({ references, nextPageToken }) {
  /** @param {Reference} reference */
  function status({ suspended, ownerExpired }) {
    if (suspended) return badge("Suspended", "bad");
    return ownerExpired ? badge("Owner expired", "warn") : badge("OK", "good");
  }
  return [
    table({
      label: "References",
      rows: references,
      key: ({ type, name }) => `${type} ${name}`,
      columns: [
        { label: "Name", cell: ({ name }) => clipped(name) },
        { label: "Type", cell: ({ type }) => (type === "QUEUE" ? "Queue (dead letters)" : words(type)) },
        { label: "Owner", cell: ({ owner }) => clipped(owner) },
        { label: "Status", cell: status },
      ],
    }),
    nextPageToken && tableFooter(`Only the first ${references.length} are shown`, null),
  ];
}

/** @param {Settings} settings */
function settingsList(settings) {
  /** @param {import("../core/settings.js").Setting} setting */
  function value(setting) {
    const text = settingText(settings, setting);
    if (!text) return muted(setting.unset);
    if (setting.type === "schema") return h("details", null, h("summary", null, "Show"), codeBlock(text));
    if (setting.note && text === "YES") return [words(text), h("p.muted", null, setting.note)];
    return setting.type === "history" || setting.type === "flag" ? words(text) : text;
  }
  const groups = Object.entries(SETTING_GROUPS).map(([title, group]) =>
    h("div", null, h("h3", null, title), facts(group.map((setting) => [setting.label, value(setting)]))),
  );
  return h("div.card-body.settings", null, groups);
}
