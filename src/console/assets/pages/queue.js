// One queue: its figures, packages, workers and settings.

import { editSettings, pauseButton, submitPackage } from "../actions/queue.js";
import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { bytes, clock, plural, words } from "../core/format.js";
import { SLOW, poll } from "../core/resource.js";
import { href, hrefWith, param } from "../core/router.js";
import { can } from "../core/session.js";
import { SETTING_GROUPS, settingText } from "../core/settings.js";
import { activityCharts, statTiles } from "../ui/activity.js";
import { packageTable, queueBadges, workerTable } from "../ui/lists.js";
import { table, tableFooter, tokenLinks } from "../ui/table.js";
import {
  badge,
  button,
  card,
  clipped,
  codeBlock,
  empty,
  facts,
  loaded,
  muted,
  pageHeader,
  queueLink,
} from "../ui/widgets.js";
import { noWorkers } from "./workers.js";

/** @import { Page, Reference, Responses, Settings } from "../core/types.js" */

const PAGE_SIZE = 20;
const WORKERS_SHOWN = 10;
const REFERENCES_SHOWN = 50;
const UNFINISHED = ["READY", "LEASED", "SCHEDULED"];
const STATES = [...UNFINISHED, "DEAD", "COMPLETED", "CANCELLED", "EXPIRED"];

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
  const packages = packagesCard(name);
  const charts = activityCharts(name);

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
          data.settings.deadLetterQueue && [" · dead letters go to ", queueLink(data.settings.deadLetterQueue)],
        ],
        actions: data && [
          pauseButton(data),
          canManage && button("Edit settings", () => editSettings(data)),
          can("submit", name) && button("Submit a package", () => submitPackage(name), { class: "primary" }),
        ],
      }),
      loaded(queue, ({ stats, settings }) => [
        statTiles(stats, name),
        charts(),
        packages(),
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
 * Listing can examine many packages, so the list loads only when the user asks for it.
 * @param {string} queue
 */
function packagesCard(queue) {
  const state = () => STATES.find((name) => name === param("state").toUpperCase());
  const request = () => ({ queue, states: state() ? [state()] : UNFINISHED, pageToken: param("page") });
  const list = poll(
    (signal) => call("PackageService/ListPackages", { ...request(), pageSize: PAGE_SIZE, staleOk: true }, { signal }),
    { every: Infinity, key: () => JSON.stringify(request()) },
  );

  /** @param {Responses["PackageService/ListPackages"]} page */
  function content({ packages, nextPageToken }) {
    if (packages.length > 0) return packageTable(packages);
    if (nextPageToken) return empty("No matches in this part of the queue", "Go to the next page to search further.");
    if (state() || param("page"))
      return empty(`No ${param("page") && "more "}${state()?.toLowerCase() ?? "unfinished"} packages`);
    return empty("No unfinished packages", "Submit one from the command line:", `wharf submit ${queue} 'hello'`);
  }

  return () => {
    const tabs = [undefined, ...STATES].map((name) => {
      const props = {
        href: hrefWith({ state: name?.toLowerCase(), page: "" }),
        "aria-current": name === state() && "true",
      };
      return h("a", props, words(name ?? "UNFINISHED"));
    });
    const body = loaded(list, (page) => [
      content(page),
      tableFooter(`Oldest first, as of ${clock(list.time)}`, tokenLinks(page.nextPageToken)),
    ]);
    return card(
      "Packages",
      [h("nav.tabs", { "aria-label": "Package state" }, tabs), body],
      button("Refresh", () => list.refresh()),
    );
  };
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
    return setting.type === "history" || setting.type === "flag" ? words(text) : text;
  }
  const groups = Object.entries(SETTING_GROUPS).map(([title, group]) =>
    h("div", null, h("h3", null, title), facts(group.map((setting) => [setting.label, value(setting)]))),
  );
  return h("div.card-body.settings", null, groups);
}
