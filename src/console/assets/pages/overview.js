// Is the cluster healthy? Alarms, exhausted quotas, totals, charts, nodes and the deepest queues.

import { call } from "../core/api.js";
import { h } from "../core/dom.js";
import { NONE, bytes, capitalized, count, plural, seconds, span, withLocalTimes } from "../core/format.js";
import { poll } from "../core/resource.js";
import { href } from "../core/router.js";
import { quorum, status } from "../core/session.js";
import { activityCharts, statTiles } from "../ui/activity.js";
import { queueTable } from "../ui/lists.js";
import { pollQuotas, quotaNotices } from "../ui/quotas.js";
import { table } from "../ui/table.js";
import { ago, badge, card, clipped, inline, loaded, muted, notice, pageHeader, withCode } from "../ui/widgets.js";
import { noQueues } from "./queues.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { NodeReport, Page, Status } from "../core/types.js"
 */

const DEEPEST_QUEUES = 5;

/** @returns {Page} */
export function overviewPage() {
  const nodes = poll((signal) => call("InspectService/ListNodes", {}, { signal }));
  const queues = poll((signal) =>
    call("InspectService/SearchQueues", { order: "DEPTH", descending: true, pageSize: DEEPEST_QUEUES }, { signal }),
  );
  const quotas = pollQuotas();
  const charts = activityCharts();

  function view() {
    const node = status.data;
    const problems = nodes.data && [...problemsOf(nodes.data.nodes), ...quotaNotices(quotas.data)];
    const summary = node && [
      plural(node.members.length, "node"),
      node.leader === "0" ? "no leader" : `node ${node.leader} leads in term ${node.term}`,
      `${bytes(node.packagesBytes)} of ${bytes(node.memoryBudgetBytes)} memory budget used`,
      `${bytes(node.payloadBytes)} of payloads`,
    ];
    return [
      pageHeader("Overview", {
        badges: node && problems && !quotas.isLoading && health(node, problems.length),
        summary: summary?.join(" · "),
      }),
      problems?.length ? h("section.stack", { "aria-label": "Alarms" }, problems) : undefined,
      loaded(queues, ({ total }) => statTiles(total)),
      charts(),
      card(
        "Nodes",
        loaded(nodes, (data) => nodeTable(data.nodes, data.node)),
      ),
      card(
        "Deepest queues",
        loaded(queues, (data) => (data.queues.length > 0 ? queueTable(data.queues) : noQueues())),
        queues.data && h("a", { href: href("/queues") }, `All queues (${count(queues.data.count)})`),
      ),
    ];
  }
  return { title: "Overview", view };
}

/**
 * @param {Status} node
 * @param {number} problems
 */
function health(node, problems) {
  if (status.error) return badge("Unknown");
  if (node.leader === "0" || quorum(node).isLost) return badge("Unavailable", "bad");
  return problems > 0 ? badge("Degraded", "warn") : badge("Healthy", "good");
}

/**
 * Each distinct alarm with the nodes that raised it, and each member that does not answer.
 * @param {NodeReport[]} reports
 * @returns {Child[]}
 */
function problemsOf(reports) {
  const raised = reports.flatMap(({ node, status }) => status?.alarms.map((alarm) => ({ node, alarm })) ?? []);
  const alarms = [...Map.groupBy(raised, ({ alarm }) => `${alarm.name} ${alarm.message}`).values()].map((group) => {
    const alarm = group[0]?.alarm;
    const where = ` on ${group.length > 1 ? "nodes" : "node"} ${group.map(({ node }) => node).join(", ")}, raised `;
    const remedy = alarm?.remedy && ["Remedy: ", withCode(alarm.remedy)];
    return (
      alarm &&
      notice("bad", [alarm.name, where, ago(alarm.since)], withCode(capitalized(withLocalTimes(alarm.message))), remedy)
    );
  });
  const remedy = "Remedy: start the node or repair its network. If its data is lost, use `wharf cluster replace`.";
  const silent = reports.filter((report) => !report.status);
  return [
    ...alarms,
    ...silent.map(({ node, error }) =>
      notice("warn", `Node ${node} is unreachable`, capitalized(error), withCode(remedy)),
    ),
  ];
}

/**
 * @param {NodeReport[]} reports
 * @param {string} serving Id of the node that serves the console.
 */
function nodeTable(reports, serving) {
  const statuses = reports.flatMap((report) => report.status ?? []);
  // A deposed leader can still believe that it leads, so the highest term decides.
  const [leader] = statuses.filter((node) => node.leader === node.node).sort((a, b) => Number(b.term) - Number(a.term));
  const members = (leader ?? statuses.find(({ node }) => node === serving))?.members ?? [];
  /** @param {NodeReport} report */
  const member = (report) => members.find(({ node }) => node === report.node);
  /** @type {(text: (node: Status) => Child) => (report: NodeReport) => Child} */
  const own = (text) => (report) => (report.status ? text(report.status) : muted(NONE));

  /** @param {NodeReport} report */
  function role(report) {
    if (!report.status) return badge("Unreachable", "bad");
    if (report.status === leader) return badge("Leader", "good");
    if (member(report)?.standby) return badge("Standby");
    return badge(member(report)?.voter === false ? "Learner" : "Follower");
  }
  /** @param {NodeReport} report */
  function lag(report) {
    const entries = member(report)?.lag;
    const text = entries === undefined ? muted(NONE) : count(entries);
    const time = member(report)?.standbyLag;
    return time === undefined ? text : inline([text, muted(`${seconds(time).toFixed(1)} s of writes`)]);
  }
  /** @param {NodeReport} report */
  function roundTrip(report) {
    const time = member(report)?.roundTrip;
    return time === undefined ? muted(NONE) : `${(1000 * seconds(time)).toFixed(1)} ms`;
  }
  return table({
    label: "Nodes",
    rows: reports,
    key: ({ node }) => node,
    columns: [
      {
        label: "Node",
        cell: ({ node }) => inline([h("strong", null, `Node ${node}`), node === serving && muted("this node")]),
      },
      { label: "Role", cell: role },
      { label: "Priority", kind: "number", cell: (report) => count(member(report)?.priority ?? 0) },
      { label: "Address", cell: (report) => clipped(member(report)?.clientAddr ?? "") },
      { label: "Version", cell: own(({ version }) => version) },
      { label: "Lag (entries)", kind: "number", cell: lag },
      { label: "Round trip", kind: "number", cell: roundTrip },
      { label: "Applied index", kind: "number", cell: own(({ appliedIndex }) => count(appliedIndex)) },
      { label: "Disk free", kind: "number", cell: own(({ disk }) => disk && bytes(disk.freeBytes)) },
      { label: "Uptime", kind: "number", cell: own(({ uptime }) => span(seconds(uptime))) },
    ],
  });
}
