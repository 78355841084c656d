// The inputs of a package: the packages that it waits for, and their results.

import { preview } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { bytes, count } from "../core/format.js";
import { openDialog } from "./dialog.js";
import { bytesCard } from "./payload.js";
import { table } from "./table.js";
import { badge, button, card, inline, muted, packageLink, queueLink, stateBadge } from "./widgets.js";

/** @import { Input, Package } from "../core/types.js" */

const EXCERPT_BYTES = 60;

/**
 * @param {Package} item
 * @param {Input[] | undefined} withResults The same inputs, from a read that includes their results.
 * @param {string} whyEmpty Shown for a completed input that has no result.
 */
export function inputsCard({ inputs, state }, withResults, whyEmpty) {
  if (inputs.length === 0) return undefined;
  const rows = inputs.map((input, index) => ({ ...input, result: withResults?.[index]?.result ?? "" }));
  const incomplete = state === "SCHEDULED" ? badge("Waiting", "violet") : badge("Not completed");
  const list = table({
    label: "Inputs",
    rows,
    key: ({ queue, id }) => `${queue} ${id}`,
    columns: [
      { label: "Id", cell: ({ queue, id }) => packageLink(queue, id) },
      { label: "Queue", cell: ({ queue }) => queueLink(queue) },
      { label: "State", cell: ({ completed }) => (completed ? stateBadge("COMPLETED") : incomplete) },
      { label: "Result", cell: (input) => input.completed && resultCell(input, whyEmpty) },
    ],
  });
  const completed = inputs.filter((input) => input.completed).length;
  return card("Inputs", list, muted(`${count(completed)} of ${count(inputs.length)} completed`));
}

/**
 * @param {Input} input
 * @param {string} whyEmpty
 */
function resultCell({ id, result, resultContentType, resultOmitted }, whyEmpty) {
  if (!result) return muted(resultOmitted ? "Omitted: no longer stored, or too large" : whyEmpty);
  const { text, format, size, shown } = preview(result, EXCERPT_BYTES);
  const show = () =>
    openDialog(`Input ${id}`, { isWide: true, body: bytesCard("Result")(result, resultContentType, "") });
  return inline([
    format === "binary" ? muted(`binary · ${bytes(size)}`) : h("span.clip.mono", null, text, shown < size && "…"),
    button("Show", show, { "aria-label": `Show the result of ${id}` }),
  ]);
}
