// Actions on a schedule: create, edit, pause, resume, trigger and delete.

import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { scheduleHref } from "../core/router.js";
import { auth, can, showChange } from "../core/session.js";
import { durationText } from "../core/settings.js";
import { parseDuration } from "../core/values.js";
import { field, fieldset, openDialog, requireFreeName, runAction } from "../ui/dialog.js";
import { packageForm } from "../ui/package-form.js";
import { toast } from "../ui/toast.js";
import { button } from "../ui/widgets.js";

/** @import { Schedule } from "../core/types.js" */

/** @type {{ revision: string, warnings?: string[] } | undefined} From the last save in this tab. */
let saved;

/** @type {(schedule: Schedule) => string[]} The server's warnings about a definition that the user has just saved. */
export const warningsAbout = ({ revision }) => (saved?.revision === revision && saved.warnings) || [];

/**
 * @param {Schedule} schedule
 * @param {() => void} [onDeleted]
 */
export function scheduleButtons(schedule, onDeleted) {
  const { name, paused } = schedule;
  /** @type {[string, () => unknown][]} */
  const actions = [
    paused ? ["Resume", () => resume(name)] : ["Pause", () => pause(name)],
    ["Trigger", () => trigger(schedule)],
    ["Delete", () => remove(schedule, onDeleted)],
  ];
  // Saving replaces the whole definition, so it would erase a payload that was withheld.
  if (can("read-payload", schedule.package.queue) && !schedule.redacted)
    actions.unshift(["Edit", () => openDialog("Edit schedule", form(schedule))]);
  return can("manage", name) && actions.map(([label, run]) => button(label, run, { "aria-label": `${label} ${name}` }));
}

/** @param {string} name */
function pause(name) {
  const effect = " creates no packages until you resume it. Occurrences during the pause are not run later.";
  openDialog("Pause schedule", {
    body: h("p", null, h("code", null, name), effect),
    confirm: "Pause",
    async action() {
      await showChange(await call("ScheduleService/PauseSchedule", { name }));
      toast(`Paused ${name}.`);
    },
  });
}

/** @param {string} name */
function resume(name) {
  return runAction("Resume schedule", async () => {
    await showChange(await call("ScheduleService/ResumeSchedule", { name }));
    toast(`Resumed ${name}.`);
  });
}

/** @param {Schedule} schedule */
function trigger({ name, package: { queue } }) {
  const condition = " now, even if the schedule is paused or an earlier package is unfinished.";
  openDialog("Trigger schedule", {
    body: h("p", null, h("code", null, name), " submits its package to ", h("code", null, queue), condition),
    confirm: "Trigger",
    async action() {
      const response = await call("ScheduleService/TriggerSchedule", { name });
      await showChange(response);
      if (response.duplicate)
        throw new Error(`Nothing was submitted: package \`${response.id}\` already holds the unique key.`);
      toast(`Triggered ${name}.`);
    },
  });
}

/**
 * @param {Schedule} schedule
 * @param {() => void} [onDeleted]
 */
function remove({ name, revision }, onDeleted) {
  const effect = " is deleted with its counts. The packages that it created are not affected. This cannot be undone.";
  openDialog("Delete schedule", {
    body: h("p", null, h("code", null, name), effect),
    confirm: "Delete",
    isDestructive: true,
    async action() {
      await showChange(await call("ScheduleService/DeleteSchedule", { name, ifRevision: revision }));
      toast(`Deleted ${name}.`);
      onDeleted?.();
    },
  });
}

export const createSchedule = () => openDialog("Create schedule", form());

/** @type {(schedule: Schedule) => import("../core/dom.js").Child} Offers to take over a schedule of someone else. */
const ownerField = ({ owner }) =>
  auth.data?.enabled &&
  owner !== auth.data.principal &&
  field("Owner", "select", { name: "owner" }, [
    h("option", { value: "keep" }, owner || "None"),
    h("option", { value: "take" }, `You (${auth.data.principal})`),
  ]);

/** @type {(error: unknown) => never} Turns the server's refusal to keep the owner into a question. */
function askForOwner(error) {
  const refusal = error instanceof ApiError && error.fields.find(({ field }) => field === "keep_owner");
  if (!refusal) throw error;
  throw new Error(
    `Keeping the owner ${refusal.description}. To save it, choose yourself as Owner. ` +
      "Unless you are an administrator, it is then suspended if your token is revoked.",
  );
}

/** @type {(before?: Schedule) => import("../ui/dialog.js").Content} */
function form(before) {
  const item = packageForm(before?.package);
  const overlaps = [h("option", { value: "SKIP" }, "Skip this run"), h("option", { value: "ALLOW" }, "Run anyway")];
  return {
    isWide: true,
    body: [
      fieldset(
        "Schedule",
        h(
          "div.fields.thirds",
          null,
          field("Name", "input", { name: "name", required: true, value: before?.name, readonly: Boolean(before) }),
          field("Queue", "input", { name: "queue", required: true, value: before?.package.queue }),
          field("If the previous run is unfinished", "select", { name: "overlap", value: before?.overlap }, overlaps),
          field("Cron expression", "input", {
            name: "cron",
            value: before?.cron,
            placeholder: "such as 0 9 * * MON-FRI",
          }),
          field("Time zone", "input", { name: "timeZone", value: before?.timeZone, placeholder: "UTC" }),
          field("Interval, instead of cron", "input", {
            name: "every",
            value: before?.every && durationText(before.every),
            placeholder: "such as 15m",
          }),
          before && ownerField(before),
        ),
      ),
      fieldset("Package", item.view),
    ],
    confirm: before ? "Save" : "Create",
    async action(entered) {
      const [name = "", queue, cron, timeZone, every] = ["name", "queue", "cron", "timeZone", "every"].map((key) =>
        entered(key).trim(),
      );
      if (!cron === !every) throw new Error("Enter either a cron expression or an interval.");
      const schedule = {
        name,
        ...(every ? { every: parseDuration(every, "Interval") } : { cron }),
        timeZone: every && timeZone === before?.timeZone ? "" : timeZone,
        overlap: entered("overlap"),
        package: { ...item.read(entered), queue },
      };
      if (!before) await requireFreeName("schedule", name);
      const keepOwner = before?.owner !== auth.data?.principal && entered("owner") !== "take";
      const edit = before && { replace: true, ifRevision: before.revision, keepOwner };
      const response = await call("ScheduleService/CreateSchedule", { schedule, ...edit }).catch(askForOwner);
      saved = { revision: response.schedule.revision, warnings: response.warnings };
      await showChange(response);
      toast(before ? "Saved the schedule." : "Created the schedule.");
      location.hash = scheduleHref(response.schedule.name);
    },
  };
}
