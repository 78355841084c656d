// The table of packages. It leaves out the columns for which no row has a value.

import { decodeBytes, decodeText } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { bytes, errorLine, percent, withoutColours } from "../core/format.js";
import { table } from "./table.js";
import { ago, badge, clipped, inline, muted, packageLink, queueLink, stateBadge } from "./widgets.js";

/**
 * @import { Child } from "../core/dom.js"
 * @import { FoundPackage, Package } from "../core/types.js"
 * @import { Column } from "./table.js"
 */

/**
 * @param {FoundPackage[]} rows
 * @param {{ withQueue?: boolean, withLease?: boolean, checkboxes?: Column<FoundPackage> | false }} [options]
 */
export function packageTable(rows, { withQueue = false, withLease = false, checkboxes = false } = {}) {
  /** @type {(label: string, text: (row: FoundPackage) => string, kind?: "text") => Column<FoundPackage> | false} */
  const textColumn = (label, text, kind) => rows.some(text) && { label, kind, cell: (row) => clipped(text(row)) };
  /** @type {(label: string, time: (item: Package, row: FoundPackage) => string | undefined) => Column<FoundPackage> | false} */
  const timeColumn = (label, time) =>
    rows.some((row) => time(row.package, row)) && { label, kind: "number", cell: (row) => ago(time(row.package, row)) };
  return table({
    label: "Packages",
    rows,
    key: ({ package: { queue, id } }) => `${queue} ${id}`,
    columns: [
      checkboxes,
      {
        label: "Id",
        kind: "text",
        cell: ({ package: { queue, id }, original }) => packageLink(queue, id, original?.id),
      },
      withQueue && { label: "Queue", cell: (row) => [queueLink(row.package.queue), originNote(row.originQueue)] },
      { label: "State", cell: (row) => stateCell(row, withLease) },
      textColumn("Kind", (row) => row.package.kind),
      textColumn("Group", (row) => row.package.groupKey),
      textColumn("Payload", payloadText, "text"),
      textColumn("Last error", errorText, "text"),
      { label: "Attempts", kind: "number", cell: attemptsText },
      timeColumn("Due", (item) => (item.state === "SCHEDULED" ? item.notBefore : undefined)),
      timeColumn("Submitted", (item, { original }) => (original ?? item).createTime),
      withLease && timeColumn("Lease expires", (item) => item.leaseExpireTime),
    ],
  });
}

/** @type {(originQueue: string | undefined) => Child} */
export const originNote = (originQueue) => originQueue && h("div.muted", null, clipped(`from ${originQueue}`));

/** @type {(item: Package) => boolean} A worker has completed this dead letter, which leaves its job dead. */
export const isConsumed = ({ id, state, labels }) =>
  state === "COMPLETED" && id.includes("#") && "wharf.attempts" in labels;

/** @type {(row: FoundPackage, withLease: boolean) => Child} */
function stateCell({ package: item, condition, originQueue }, withLease) {
  if (condition === "DEAD" && originQueue) return badge("Dead letter", "bad");
  if (isConsumed(item)) return badge("Dead letter, consumed");
  if (condition === "RETRYING" || condition === "STRANDED") return stateBadge(condition);
  if (item.movedTo) return [stateBadge(item.state), h("div.muted", null, clipped(`moved to ${item.movedTo}`))];
  if (item.suspended) return stateBadge("SUSPENDED");
  const lease = item.leaseExpireTime ? badge("Running", "warn") : badge("Prefetched");
  const progress = item.state === "LEASED" && item.progress && muted(percent(item.progress.fraction));
  return inline([withLease ? lease : stateBadge(item.state), progress]);
}

/** @param {FoundPackage} row */
function payloadText({ preview, payloadBytes = "0" }) {
  if (!preview) return "";
  const start = decodeBytes(preview);
  const isTruncated = start.length < Number(payloadBytes);
  const text = decodeText(start, isTruncated);
  return text === undefined ? `binary · ${bytes(payloadBytes)}` : text + (isTruncated ? "…" : "");
}

/** @type {(row: FoundPackage) => string} */
export const errorText = ({ error, package: item }) =>
  withoutColours(error ?? item.lastFailure?.summary ?? errorLine(item.labels["wharf.error"] ?? item.unrunnable ?? ""));

/** @type {(row: FoundPackage) => Child} A dead letter shows the attempts that it had in its origin queue. */
const attemptsText = ({ package: item, originQueue }) =>
  (originQueue && item.labels["wharf.attempts"]) || (item.createTime && `${item.attempts} of ${item.maxAttempts}`);
