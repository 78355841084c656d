// The frame around every page: navigation, search, the signed-in principal, and a banner when the cluster is in trouble.

import { storedToken } from "../core/api.js";
import { h } from "../core/dom.js";
import { zonedClock } from "../core/format.js";
import { href, route } from "../core/router.js";
import { auth, person, quorum, signOut, status } from "../core/session.js";
import { icon } from "./icons.js";
import { SECTIONS, showShortcuts } from "./keyboard.js";
import { nextTheme, theme } from "./theme.js";
import { button, clipped, inline, linkButton, notice, withCode } from "./widgets.js";

/** @import { Child } from "../core/dom.js" */

/** Relative to this module, so that it has the same versioned, cacheable path. */
const LOGO = new URL("../logo.svg", import.meta.url).href;

export const brand = () => h("div.brand", null, h("img", { src: LOGO, alt: "" }), "Wharf");

export const focusMain = () => document.querySelector("main")?.focus({ preventScroll: true });

/**
 * @param {Child} content
 * @param {boolean} isLoading
 */
export function shell(content, isLoading) {
  const { path } = route();
  const links = SECTIONS.map((section) => {
    const isCurrent = path === section.path || path.startsWith(`${section.path}/`);
    return h("a", { href: href(section.path), "aria-current": isCurrent && "page" }, icon(section.icon), section.label);
  });
  return h(
    "div.shell",
    null,
    h(
      "aside.sidebar",
      null,
      button("Skip to content", focusMain, { class: "skip" }),
      brand(),
      h("nav", { "aria-label": "Main" }, links),
      h(
        "div.preferences",
        null,
        h("button", { onclick: nextTheme }, icon("theme"), h("span", null, `Theme: ${theme}`)),
        h("button", { onclick: showShortcuts }, icon("keyboard"), h("span", null, "Shortcuts")),
      ),
    ),
    h(
      "div.content",
      null,
      h(
        "header",
        null,
        h("div.topbar", null, searchForm(), connection(), account()),
        h("div.banner", { role: "alert" }, banner()),
      ),
      h(
        "main",
        { tabindex: -1, "aria-busy": String(isLoading), "data-path": path },
        h("div.page", { key: path }, content),
      ),
    ),
  );
}

function searchForm() {
  /** @param {SubmitEvent & { currentTarget: HTMLFormElement }} event */
  function onsubmit(event) {
    event.preventDefault();
    const q = String(new FormData(event.currentTarget).get("q"));
    event.currentTarget.reset();
    if (q) location.hash = href("/search", { q });
  }
  const label = "Find a package id or queue";
  return h(
    "form.search",
    { role: "search", onsubmit },
    icon("search"),
    h("input", { id: "search", name: "q", "aria-label": label, placeholder: label, autocomplete: "off" }),
    h("kbd", { "aria-hidden": "true" }, "/"),
  );
}

function connection() {
  const node = status.data;
  if (!node) return undefined;
  const isCurrent = node.leader !== "0" && !quorum(node).isLost;
  const [tone, label] = status.error ? ["bad", "Offline"] : isCurrent ? ["good", "Live"] : ["warn", "Stale"];
  return h("span.connection.muted", null, h("span.dot", { class: tone }), `${label} · node ${node.node}`);
}

function account() {
  if (!auth.data?.enabled) return undefined;
  if (!storedToken()) return linkButton("Sign in", href("/sign-in"));
  const name = person();
  return h(
    "span.account",
    null,
    clipped(name ? `${name} (${auth.data.principal})` : auth.data.principal),
    button("Sign out", signOut),
  );
}

function banner() {
  const node = status.data;
  if (status.error?.reason === "PROXY_REFUSED")
    return notice("bad", "Not signed in to the proxy", status.error.message);
  if (status.error && !node) return notice("bad", "The node is not available", withCode(status.error.message));
  if (!node) return undefined;
  if (status.error) {
    const others = node.members.filter((member) => member.node !== node.node && member.adminAddr);
    const links = others.map((member) =>
      h("a", { href: `${location.protocol}//${member.adminAddr}/${location.hash}` }, `node ${member.node}`),
    );
    return notice(
      "bad",
      `Node ${node.node} is not answering`,
      `This page shows what it reported at ${zonedClock(status.time)}. The console keeps trying to reconnect.`,
      links.length > 0 && inline(["Open this page on", links]),
    );
  }
  if (node.waiting) return notice("warn", `Node ${node.node} is not part of a cluster yet`, withCode(node.waiting));
  const { voters, reachable, isLost } = quorum(node);
  const stale = `This page shows the last known state of node ${node.node}.`;
  if (isLost) {
    const cause = `Node ${node.node} can reach only ${reachable} of ${voters} voters, so it cannot accept changes.`;
    return notice("bad", "No quorum", `${cause} ${stale}`);
  }
  return node.leader === "0" && notice("warn", "Electing a leader", stale);
}
