// Keyboard shortcuts, and the dialog that lists them.

import { h } from "../core/dom.js";
import { href } from "../core/router.js";
import { openDialog } from "./dialog.js";
import { facts, inline } from "./widgets.js";

/** @type {{ label: string, path: string, key: string, icon: import("./icons.js").Icon }[]} */
export const SECTIONS = [
  { label: "Overview", path: "/", key: "o", icon: "overview" },
  { label: "Queues", path: "/queues", key: "q", icon: "queue" },
  { label: "Packages", path: "/packages", key: "p", icon: "package" },
  { label: "Failures", path: "/failures", key: "f", icon: "warning" },
  { label: "History", path: "/history", key: "h", icon: "history" },
  { label: "Workers", path: "/workers", key: "w", icon: "worker" },
  { label: "Schedules", path: "/schedules", key: "s", icon: "schedule" },
  { label: "Batches", path: "/batches", key: "b", icon: "batch" },
  { label: "Flow", path: "/flow", key: "l", icon: "flow" },
];

let previousKey = "";

/** @param {KeyboardEvent} event */
export function onShortcut(event) {
  const { key, target } = event;
  const isTyping = target instanceof Element && target.matches("input:not([type=checkbox]), textarea, select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog")) return;
  const section = previousKey === "g" && SECTIONS.find((section) => section.key === key);
  previousKey = key;
  if (section) location.hash = href(section.path);
  else if (key === "/") document.getElementById("search")?.focus();
  else if (key === "?") showShortcuts();
  else if (key === "j" || key === "k") focusRow(key === "j" ? 1 : -1);
  else if (key === "x") document.querySelector("main tbody tr:focus-within")?.querySelector("input")?.click();
  else return;
  event.preventDefault();
}

/** @param {number} step */
function focusRow(step) {
  const rows = [...document.querySelectorAll("main tbody tr:has(a)")];
  const current = rows.findIndex((row) => row.contains(document.activeElement));
  rows[Math.max(0, current + step)]?.querySelector("a")?.focus();
}

export function showShortcuts() {
  const shortcuts = [
    ["Search", "/"],
    ...SECTIONS.map(({ label, key }) => [`Go to ${label}`, "g", key]),
    ["Next or previous row", "j", "k"],
    ["Select the row", "x"],
    ["Move through a chart", "←", "→"],
    ["Close a dialog", "Esc"],
    ["Show this list", "?"],
  ];
  openDialog("Keyboard shortcuts", {
    body: facts(shortcuts.map(([label = "", ...keys]) => [label, inline(keys.map((key) => h("kbd", null, key)))])),
  });
}
