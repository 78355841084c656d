// The packages of all queues, by state and filter.

import { h } from "../core/dom.js";
import { href } from "../core/router.js";
import { packageList } from "../ui/package-list.js";
import { linkButton, pageHeader } from "../ui/widgets.js";

/** @returns {import("../core/types.js").Page} */
export function packagesPage() {
  const list = packageList({}, "unfinished");
  const view = () => [
    pageHeader("Packages", {
      summary: "The stored packages of all queues",
      actions: linkButton("Search history", href("/history")),
    }),
    h("div.card", null, list()),
  ];
  return { title: "Packages", view };
}
