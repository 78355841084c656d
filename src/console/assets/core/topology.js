// Loads schedules, routes, queues and alerts, and connects them into a graph.

import { call } from "./api.js";
import { count, seconds, span } from "./format.js";
import { durationText } from "./settings.js";

/**
 * @import { Alert, Queue, Route, RoutePolicy, Schedule } from "./types.js"
 * @typedef {{ type: "route", name: string, route: Route & Partial<RoutePolicy> }
 *   | { type: "schedule", name: string, schedule: Schedule }
 *   | { type: "queue", name: string, queue?: Queue, takesDeadLetters?: boolean }
 *   | { type: "alert" | "webhook", name: string, alert: Alert }} FlowNode
 * @typedef {{ from: string, to: string, type: "schedule" | "route" | "dead-letter" | "alert" }} FlowEdge
 * @typedef {{ nodes: Map<string, FlowNode>, edges: FlowEdge[], isPartial: boolean }} Topology
 */

const QUEUE_PAGE_SIZE = 100;
const SCHEDULE_PAGE_SIZE = 100;
/** The API cannot list schedules by their queue, so a filter searches this many further pages of up to 1,000. */
const SEARCHED_SCHEDULE_PAGES = 5;

/**
 * @param {string} filter In a large cluster, also loads the queues whose name contains this, and more schedules.
 * @param {AbortSignal} signal
 * @returns {Promise<Topology>}
 */
export async function loadTopology(filter, signal) {
  /** @param {object} request */
  const search = (request) =>
    call("InspectService/SearchQueues", { ...request, pageSize: QUEUE_PAGE_SIZE }, { signal });
  /** @param {object} request */
  const listSchedules = (request) => call("ScheduleService/ListSchedules", { ...request, staleOk: true }, { signal });
  const [first, routes, listed, alerts, sources, deepest] = await Promise.all([
    listSchedules({ pageSize: SCHEDULE_PAGE_SIZE }),
    call("RouteService/ListRoutes", { staleOk: true }, { signal }),
    call("CapacityService/ListRoutePolicies", { staleOk: true }, { signal }),
    call("AlertService/ListAlerts", { staleOk: true }, { signal }),
    search({ withDeadLetterQueue: true }),
    search({ order: "DEPTH", descending: true }),
  ]);
  const hasMore = Number(sources.count) > sources.queues.length;
  const matching = hasMore && filter ? (await search({ withDeadLetterQueue: true, contains: filter })).queues : [];
  let { schedules: loaded, nextPageToken: pageToken } = first;
  for (let pages = 0; filter && pageToken && pages < SEARCHED_SCHEDULE_PAGES; pages++) {
    const page = await listSchedules({ pageToken });
    [loaded, pageToken] = [[...loaded, ...page.schedules], page.nextPageToken];
  }
  const named =
    pageToken && filter ? (await listSchedules({ prefix: filter, pageSize: SCHEDULE_PAGE_SIZE })).schedules : [];
  const schedules = new Map([...loaded, ...named].map((schedule) => [schedule.name, schedule]));
  const queues = new Map([...sources.queues, ...matching, ...deepest.queues].map((queue) => [queue.name, queue]));
  const isPartial = hasMore || Boolean(pageToken || routes.nextPageToken || alerts.nextPageToken);
  const policies = new Map(listed.policies.map((policy) => [policy.name, policy]));
  const unlisted = { required: false, missed: "0" };
  const withPolicies = routes.routes.map((route) => ({ ...route, ...(policies.get(route.name) ?? unlisted) }));
  return { ...connect([...schedules.values()], withPolicies, queues, alerts.alerts), isPartial };
}

/**
 * @param {Schedule[]} schedules
 * @param {Route[]} routes
 * @param {Map<string, Queue>} queues
 * @param {Alert[]} alerts
 */
function connect(schedules, routes, queues, alerts) {
  /** @type {Map<string, FlowNode>} */
  const nodes = new Map();
  /** @type {FlowEdge[]} */
  const edges = [];
  const byName = [...queues.values()].sort((a, b) => a.name.localeCompare(b.name));
  const deadLetterQueues = new Set(byName.map((queue) => queue.settings.deadLetterQueue));
  /** @param {FlowNode} node */
  function add(node) {
    nodes.set(`${node.type} ${node.name}`, node);
    return `${node.type} ${node.name}`;
  }
  /** @param {string} name */
  const addQueue = (name) =>
    add({ type: "queue", name, queue: queues.get(name), takesDeadLetters: deadLetterQueues.has(name) });

  for (const route of routes) {
    edges.push({ from: add({ type: "route", name: route.name, route }), to: addQueue(route.queue), type: "route" });
  }
  for (const schedule of schedules) {
    const from = add({ type: "schedule", name: schedule.name, schedule });
    edges.push({ from, to: addQueue(schedule.package.queue), type: "schedule" });
  }
  for (const { name, settings } of byName.filter((queue) => queue.settings.deadLetterQueue)) {
    edges.push({ from: addQueue(name), to: addQueue(settings.deadLetterQueue), type: "dead-letter" });
  }
  for (const alert of alerts) {
    const { queue: monitored } = trigger(alert);
    const source = monitored && addQueue(monitored);
    const id = add({ type: "alert", name: alert.name, alert });
    if (source) edges.push({ from: source, to: id, type: "alert" });
    if (alert.queue) edges.push({ from: id, to: addQueue(alert.queue), type: "alert" });
    if (alert.webhook)
      edges.push({ from: id, to: add({ type: "webhook", name: hostOf(alert), alert }), type: "alert" });
  }
  return { nodes, edges };
}

/** @type {(schedule: Schedule) => string} Its cron expression or its interval. */
export const recurrence = ({ cron, every }) => cron ?? `every ${durationText(every ?? "")}`;

/** @type {(alert: Alert) => string} Leaves out the rest of the URL, which can contain a secret. */
export const hostOf = ({ webhook }) => /\/\/(?:[^/?#]*@)?([^/?#]*)/.exec(webhook)?.[1] ?? "";

/**
 * The queue that an alert monitors, if any, and its condition in words.
 * @param {Alert} alert
 */
export function trigger({ packageDied, queueDepth, queueAge, workerLost, submitRefused }) {
  if (packageDied) return { ...packageDied, text: "Package died" };
  if (queueDepth) return { ...queueDepth, text: `Over ${count(queueDepth.above ?? 0)} ready` };
  if (queueAge) return { ...queueAge, text: `Oldest over ${span(seconds(queueAge.above))}` };
  if (workerLost) return { ...workerLost, text: "Worker lost" };
  return submitRefused ? { ...submitRefused, text: "Submit refused" } : { text: "Node alarm" };
}
