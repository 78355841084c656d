// Line icons on a 16 by 16 grid.

import { h } from "../core/dom.js";

const PATHS = {
  overview: "M1.5 8.5h3l2-5.5 3 10 2-4.5h3",
  queue: "M2.5 2.5h11v3h-11zM2.5 9h11M2.5 12.5h11",
  package: "M8 1.5l6 3v7l-6 3-6-3v-7zM2 4.5l6 3 6-3M8 7.5v7",
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
  worker: "M4 4h8v8h-8zM6.5 1.5v2.5M9.5 1.5v2.5M6.5 12v2.5M9.5 12v2.5M1.5 6.5h2.5M1.5 9.5h2.5M12 6.5h2.5M12 9.5h2.5",
  flow: "M1.5 6h4v4h-4zM10.5 1.5h4v4h-4zM10.5 10.5h4v4h-4zM5.5 8h2.5M10.5 3.5h-2.5v9h2.5",
  schedule: "M8 2a6 6 0 1 0 0 12 6 6 0 0 0 0-12zM8 4.8v3.2l2.3 1.5",
  history: "M2.2 9.5a6 6 0 1 0 .5-4.3M2 2v3.5h3.5M8 5v3.2l2.2 1.4",
  batch: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3",
  route: "M1.5 8h4l4-4.5h4.5M5.5 8l4 4.5h4.5M12 1.5l2 2-2 2M12 10.5l2 2-2 2",
  alert: "M2.5 12c1-1 1.5-2 1.5-5.5a4 4 0 0 1 8 0c0 3.5.5 4.5 1.5 5.5zM6.8 14.2h2.4",
  webhook: "M7 3h-4.5v10.5h10.5v-4.5M10 2h4v4M14 2l-6.5 6.5",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.5 10.5l3.5 3.5",
  theme: "M8 2a6 6 0 1 0 0 12 6 6 0 0 0 0-12zM8 2v12M8 5.5l2.5-2.5M8 9l4.5-4.5M8 12.5l5.8-5.8",
  keyboard: "M1.5 4h13v8.5h-13zM4.5 7h.1M8 7h.1M11.5 7h.1M5 10h6",
  check: "M3 8.5l3.5 3.5 6.5-7.5",
};

/** @typedef {keyof typeof PATHS} Icon */

/** @param {Icon} name */
export function icon(name) {
  return h("svg.icon", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: PATHS[name] }));
}
