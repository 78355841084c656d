// Where does work flow? A diagram of schedules, routes, queues, dead-letter queues and alerts.

import { h } from "../core/dom.js";
import { count, plural, rate, seconds, span } from "../core/format.js";
import { NODE_HEIGHT, NODE_WIDTH, layOut, reachable, reversed } from "../core/graph.js";
import { SLOW, poll } from "../core/resource.js";
import { param, queueHref, scheduleHref } from "../core/router.js";
import { hostOf, loadTopology, recurrence, trigger } from "../core/topology.js";
import { openDialog } from "../ui/dialog.js";
import { icon } from "../ui/icons.js";
import { loadOrphans, suspensionNotice } from "../ui/owners.js";
import { tableFooter } from "../ui/table.js";
import * as ui from "../ui/widgets.js";

/**
 * @import { Point } from "../core/graph.js"
 * @import { FlowNode, Topology } from "../core/topology.js"
 * @import { Alert, Page, Reference, Route, RoutePolicy } from "../core/types.js"
 * @typedef {Awaited<ReturnType<typeof loadOrphans>>} Orphans
 */

const MAX_NODES = 150;
const EDGE_TYPES = {
  schedule: "Scheduled packages",
  route: "Published packages",
  "dead-letter": "Dead letters",
  alert: "Alerts",
};

/** @returns {Page} */
export function flowPage() {
  const filter = () => param("q").trim().toLowerCase();
  let isPartial = false;
  const topology = poll(
    async (signal) => {
      const [data, orphans] = await Promise.all([loadTopology(param("q").trim(), signal), loadOrphans(signal)]);
      isPartial = data.isPartial;
      return { ...data, orphans };
    },
    { every: SLOW, key: () => (isPartial ? param("q").trim() : "") },
  );
  const view = () => [
    ui.pageHeader("Flow", {
      summary: "Queues that are connected to a schedule, a route, a dead-letter queue or an alert",
      actions: ui.filterField("q", "Filter by name"),
    }),
    h(
      "div.card",
      null,
      ui.loaded(topology, (data) => diagram(data, filter())),
    ),
  ];
  return { title: "Flow", view };
}

/**
 * Chooses the nodes that match, each with everything upstream and downstream of it, until the diagram is full.
 * @param {Topology} topology
 * @param {string} filter
 */
function select({ nodes, edges }, filter) {
  const backwards = reversed(edges);
  /** @type {Set<string>} */
  const chosen = new Set();
  for (const [id, { name }] of nodes) {
    if (!name.toLowerCase().includes(filter) || (!filter && chosen.has(id))) continue;
    for (const other of [...reachable([id], edges), ...reachable([id], backwards)]) {
      if (chosen.size === MAX_NODES && !chosen.has(other)) return { chosen, isCut: true };
      chosen.add(other);
    }
  }
  return { chosen, isCut: false };
}

/**
 * @param {Topology & { orphans: Orphans }} topology
 * @param {string} filter
 */
function diagram(topology, filter) {
  const { chosen, isCut } = select(topology, filter);
  if (chosen.size === 0) {
    const none = "No schedule, route, alert or connected queue has this in its name.";
    const partly = "Only part of this large cluster was searched. Enter the start of a schedule's name to find it.";
    if (filter) return ui.empty("No matches", topology.isPartial ? partly : none);
    const hint =
      "Schedules, routes, dead-letter queues and alerts appear here. For example, route a subject to a queue:";
    return ui.empty("Nothing is connected yet", hint, "wharf route create orders --glob 'orders.>' --queue jobs");
  }
  const edges = topology.edges.filter(({ from, to }) => chosen.has(from) && chosen.has(to));
  const { nodes, paths, width, height } = layOut([...chosen], edges);
  const boxes = [...nodes].map(([id, position]) => {
    const node = topology.nodes.get(id);
    const targets = edges.filter(({ from }) => from === id).map(({ to }) => to);
    return node && box(id, node, position, targets, topology.orphans);
  });
  const lines = [...paths].map(([{ type }, points]) => h("g.edge", { class: type }, arrow(points)));
  const legend = Object.entries(EDGE_TYPES).map(([type, label]) =>
    h("span", null, h("span.edge", { class: type }), label),
  );
  return [
    h(
      "div.scroll.flow",
      { tabindex: 0, role: "group", "aria-label": "Flow diagram" },
      h(
        "div.canvas",
        { style: { width: `${width}px`, height: `${height}px` } },
        h("svg", { width, height, "aria-hidden": "true" }, lines),
        boxes,
      ),
    ),
    tableFooter(
      isCut || topology.isPartial ? "This is only part of the cluster. Filter by name to see other parts." : "",
      h("div.legend", null, legend),
    ),
  ];
}

/** @param {Point[]} points */
function arrow(points) {
  const curve = points.map(({ x, y }, index) => {
    const from = points[index - 1];
    return from ? `C${(from.x + x) / 2},${from.y} ${(from.x + x) / 2},${y} ${x},${y}` : `M${x},${y}`;
  });
  const [before, end] = points.slice(-2);
  const back = before && end && end.x > before.x ? -7 : 7;
  return [
    h("path", { d: curve.join("") }),
    end && h("polygon", { points: `0,0 ${back},-4 ${back},4`, transform: `translate(${end.x} ${end.y})` }),
  ];
}

/**
 * @param {string} id
 * @param {FlowNode} node
 * @param {Point} position
 * @param {string[]} targets
 * @param {Orphans} orphans
 */
function box(id, node, { x, y }, targets, orphans) {
  const { tone, detail, props } = describe(node, orphans);
  const style = { left: `${x}px`, top: `${y}px`, width: `${NODE_WIDTH}px`, height: `${NODE_HEIGHT}px` };
  return h(
    "href" in props ? "a.node" : "onclick" in props ? "button.node" : "div.node",
    { ...props, key: id, style, title: `${id}\n${detail}` },
    h("span.node-icon", { class: tone }, icon(node.type)),
    h("span.hidden-label", null, `${node.type} `),
    h("strong", null, node.name),
    h("small.muted", null, detail),
    targets.length > 0 && h("span.hidden-label", null, `. Leads to ${targets.join(", ")}`),
  );
}

/**
 * @param {FlowNode} node
 * @param {Orphans} orphans
 */
function describe(node, orphans) {
  switch (node.type) {
    case "schedule": {
      const { name, schedule } = node;
      const { paused, suspended, lastError, unrunnable } = schedule;
      const [tone, status] = suspended
        ? ["bad", "Suspended: "]
        : paused
          ? ["neutral", "Paused: "]
          : lastError || unrunnable
            ? ["bad", "Failing: "]
            : ["good", ""];
      return { tone, detail: status + recurrence(schedule), props: { href: scheduleHref(name) } };
    }
    case "route": {
      const reference = orphans("ROUTE", node.name);
      const [tone, status] = reference?.suspended ? ["bad", "Suspended: "] : ["violet", ""];
      return {
        tone,
        detail: status + subjects(node.route),
        props: { onclick: () => showRoute(node.route, reference) },
      };
    }
    case "alert": {
      const { alert } = node;
      const reference = orphans("ALERT", node.name);
      const status = reference?.suspended ? "Suspended: " : alert.raised ? "Raised: " : "";
      const props = { onclick: () => showAlert(alert, reference) };
      return { tone: status ? "bad" : "warn", detail: status + trigger(alert).text, props };
    }
    case "webhook":
      return { tone: "neutral", detail: "Webhook", props: {} };
    case "queue": {
      const { name, queue, takesDeadLetters } = node;
      const props = { href: queueHref(name) };
      if (orphans("QUEUE", name)?.suspended) return { tone: "bad", detail: "Suspended: dead letters", props };
      const activity =
        queue?.paused || queue?.stats.resumeTime ? "paused" : `${rate(queue?.stats.completeRate ?? 0)}/s`;
      const detail = queue ? `${count(queue.stats.ready)} ready · ${activity}` : "Queue";
      return { tone: takesDeadLetters ? "bad" : "info", detail, props };
    }
  }
}

/** @type {(route: Route) => string} */
const subjects = ({ exact, glob, regex }) => exact ?? glob ?? `/${regex}/`;

/** @type {(route: Route & Partial<RoutePolicy>, reference: Reference | undefined) => void} */
function showRoute(route, reference) {
  openDialog(`Route ${route.name}`, {
    body: [
      suspensionNotice(reference),
      ui.facts([
        ["Subjects", h("code", null, subjects(route))],
        ["Queue", ui.queueLink(route.queue)],
        ["Kinds", route.kinds.join(", ") || "All"],
        ["Labels", ui.labelList(route.labels)],
        ["Priority", route.priority],
        ["Time to live", route.ttl && span(seconds(route.ttl))],
        ["Fallback", route.alternate && "Applies only if no other route matches"],
        ["Required", route.required ? "Yes" : "No"],
        ["Missed copies", route.missed && count(route.missed)],
      ]),
    ],
  });
}

/** @type {(alert: Alert, reference: Reference | undefined) => void} */
function showAlert(alert, reference) {
  const { text, queue, kinds } = trigger(alert);
  openDialog(`Alert ${alert.name}`, {
    body: [
      suspensionNotice(reference),
      ui.facts([
        ["Condition", ui.inline([text, alert.raised && ui.badge("Raised", "bad")])],
        ["Monitors", queue ? ui.queueLink(queue) : alert.nodeAlarm?.names?.join(", ") || "The whole cluster"],
        ["Kinds", kinds?.join(", ")],
        ["Sends to", alert.queue && ui.queueLink(alert.queue)],
        ["Webhook", hostOf(alert)],
        ["Fired", plural(alert.fired, "time")],
        ["Last fired", ui.fullTime(alert.lastFireTime)],
      ]),
    ],
  });
}
