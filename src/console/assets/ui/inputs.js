// The inputs of a package: the packages that it waits for, and their results.

import { count } from "../core/format.js";
import { excerpt } from "./payload.js";
import { table } from "./table.js";
import { badge, card, muted, packageLink, queueLink, stateBadge } from "./widgets.js";

/** @import { Input, Package } from "../core/types.js" */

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
  if (!result) return muted(resultOmitted ? "Omitted: no longer stored, too large, or from another queue" : whyEmpty);
  return excerpt("Result", id, result, resultContentType);
}
