// Badges for the pauses of groups, and for a handler's pause of a queue.

import { h } from "../core/dom.js";
import { plural } from "../core/format.js";
import { now } from "../core/session.js";
import { ago, badge, muted } from "./widgets.js";

/** @import { Child } from "../core/dom.js" */

/** @type {(label: string, resumeTime?: string) => Child} */
export const pauseBadge = (label, resumeTime) => [
  badge(label, "warn"),
  resumeTime && muted(h("small", null, " resumes ", Date.parse(resumeTime) > now() ? ago(resumeTime) : "now")),
];

/** @type {(isPaused: boolean, stats: import("../core/types.js").Stats) => Child} An operator's pause outlasts a handler's. */
export const queuePauseBadges = (isPaused, { resumeTime, pausedGroups }) => [
  isPaused ? pauseBadge("Paused") : resumeTime && pauseBadge("Handler pause", resumeTime),
  Number(pausedGroups) > 0 && pauseBadge(plural(pausedGroups, "paused group")),
];
