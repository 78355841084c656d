// Brief messages that confirm an action.

import { render } from "../core/dom.js";

const SHOWN_MS = 6000;

/** @param {import("../core/dom.js").Child} content */
export function toast(content) {
  const element = document.createElement("div");
  element.className = "toast";
  render(element, content);
  document.getElementById("toasts")?.replaceChildren(element);
  setTimeout(() => element.remove(), SHOWN_MS);
}
