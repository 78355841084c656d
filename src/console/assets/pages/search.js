// Results of the global search: packages with an id or a Celery task id, and queues whose name contains it.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { poll } from "../core/resource.js";
import { href, packageHref, param } from "../core/router.js";
import { queueTable } from "../ui/lists.js";
import { packageTable } from "../ui/package-table.js";
import { card, empty, loaded, pageHeader } from "../ui/widgets.js";

const QUEUES_SHOWN = 20;
const TASK_LABEL = "celery.id";

/** @import { Package } from "../core/types.js" */

/**
 * Adds the retries of a Celery task, which have ids of their own. This examines every package, so it is left out if the
 * id belongs to a package that is no task.
 * @type {(exact: Package[], id: string, signal: AbortSignal) => Promise<Package[]>}
 */
async function withTaskPackages(exact, id, signal) {
  if (exact.length > 0 && !exact.some((item) => item.labels[TASK_LABEL] === id)) return exact;
  const request = { filter: { allQueues: true, labels: { [TASK_LABEL]: id } }, newestFirst: true, staleOk: true };
  const tasks = (await call("SelectionService/SearchPackages", request, { signal })).packages.map((row) => row.package);
  return [...tasks, ...exact.filter((item) => !tasks.some((task) => task.queue === item.queue && task.id === item.id))];
}

/**
 * @param {string} text
 * @param {AbortSignal} signal
 */
async function search(text, signal) {
  if (!text) return { packages: [], queues: [], count: "0" };
  // An id can begin or end with a space, but more often the space was pasted by accident.
  const ids = [...new Set([text, text.trim() || text])];
  const [named, ...found] = await Promise.all([
    call("InspectService/SearchQueues", { contains: ids.at(-1), pageSize: QUEUES_SHOWN }, { signal }),
    ...ids.map((id) => call("InspectService/FindPackages", { id }, { signal })),
  ]);
  const exact = found.flatMap((response) => response.packages);
  const packages = named.count === "0" ? await withTaskPackages(exact, text.trim() || text, signal) : exact;
  const [only] = packages;
  if (only && packages.length === 1 && named.count === "0") location.replace(packageHref(only.queue, only.id));
  return { packages, queues: named.queues, count: named.count };
}

/** @returns {import("../core/types.js").Page} */
export function searchPage() {
  const result = poll((signal) => search(param("q"), signal), { every: Infinity, key: () => param("q") });
  const hint = () => [
    "A package id must match exactly. Finished packages are removed after their queue's retention time. ",
    "Search a queue's history for ",
    h("a", { href: href("/history", { id: param("q").trim() }) }, "this id"),
    ", or for ",
    h("a", { href: href("/history", { contains: param("q").trim() }) }, "payloads that contain it"),
    ".",
  ];
  const view = () => [
    pageHeader("Search", { summary: param("q") && ["Results for ", h("code", null, param("q"))] }),
    loaded(result, ({ packages, queues, count }) => [
      packages.length > 0 &&
        card(
          "Packages",
          packageTable(
            packages.map((item) => ({ package: item })),
            { withQueue: true },
          ),
        ),
      queues.length > 0 &&
        card(
          "Queues",
          queueTable(queues),
          Number(count) > queues.length && h("a", { href: href("/queues", { q: param("q") }) }, "All matches"),
        ),
      packages.length + queues.length === 0 &&
        h("div.card", null, empty("Nothing found", hint(), "wharf history QUEUE")),
    ]),
  ];
  return { title: "Search", view };
}
