// Actions on a queue: create, delete, pause, resume, edit the settings, and submit a package.

import { ApiError, call } from "../core/api.js";
import { h } from "../core/dom.js";
import { KIND_LIMITS_HINT, QUOTING_HINT } from "../core/editors.js";
import { deadJobs, heldPackages, plural, words } from "../core/format.js";
import { href, packageHref, queueHref } from "../core/router.js";
import { can, showChange } from "../core/session.js";
import { SETTING_GROUPS, changedSettings, settingText } from "../core/settings.js";
import { RATE_HINT } from "../core/values.js";
import { field, fieldset, openDialog, requireFreeName, runAction } from "../ui/dialog.js";
import { packageForm } from "../ui/package-form.js";
import { toast } from "../ui/toast.js";
import { button, inline, notice, withCode } from "../ui/widgets.js";
import { preview, undosNotice } from "./selection.js";

/** @import { NewPackage, Queue } from "../core/types.js" */

/** @type {Record<string, string[]>} The values of each type of setting that is chosen from a list. */
const CHOICES = { history: ["NONE", "FAILURES", "ALL"], flag: ["NO", "YES"] };

export function createQueue() {
  openDialog("Create queue", {
    body: [field("Name", "input", { name: "name" }), h("p.muted", null, "You can edit its settings afterwards.")],
    confirm: "Create",
    async action(entered) {
      const name = entered("name").trim();
      // The server would create a private queue.
      if (!name) throw new Error("Name: enter the queue's name.");
      await requireFreeName("queue", name);
      const response = await call("QueueService/CreateQueue", { name });
      await showChange(response);
      location.hash = queueHref(response.queue.name);
    },
  });
}

/**
 * @param {string} name
 * @param {boolean} [hasGrown] Whether packages arrived while the user was confirming.
 */
export function deleteQueue(name, hasGrown = false) {
  openDialog("Delete queue", deletion(name, hasGrown));
}

/** @type {(name: string, hasGrown: boolean) => Promise<import("../ui/dialog.js").Content>} */
async function deletion(name, hasGrown) {
  async function read() {
    const { stats } = (await call("QueueService/GetQueue", { name })).queue;
    return { stats, total: heldPackages(stats) + Number(stats.deadLetters) };
  }
  const { stats, total } = await read();
  const force = total > 0;
  return {
    body: [
      hasGrown &&
        notice(
          "neutral",
          "More packages have arrived, so nothing was deleted",
          withCode(`To stop submits, run \`wharf queue seal ${name}\`.`),
        ),
      h("p", null, h("code", null, name), " is deleted with its settings and results. This cannot be undone."),
      force && (await lossNotices(name, stats)),
    ],
    confirm: force ? "Delete with its packages" : "Delete",
    isDestructive: true,
    async action() {
      if ((await read()).total > total) return deleteQueue(name, true);
      try {
        await showChange(await call("QueueService/DeleteQueue", { name, force }));
      } catch (error) {
        if (!(error instanceof ApiError && error.reason === "QUEUE_NOT_EMPTY")) throw error;
        return deleteQueue(name, true);
      }
      toast(`Deleted ${name}.`);
      location.replace(href("/queues"));
    },
  };
}

/**
 * The warnings of `wharf queue delete`. As there, a scan that fails does not prevent the deletion.
 * @param {string} queue
 * @param {Queue["stats"]} stats
 */
async function lossNotices(queue, stats) {
  const [purged, dead, all] = await Promise.all([
    preview("PURGE", [{ queue }], true).catch(() => undefined),
    call("SelectionService/CountPackages", { filter: { queue, conditions: ["DEAD"] } }).catch(() => undefined),
    call("InspectService/SearchQueues", { pageSize: 1 }).catch(() => undefined),
  ]);
  const contents = [
    plural(Number(stats.scheduled) + Number(stats.ready) + Number(stats.leased), "unfinished package"),
    plural(stats.dead, "dead package"),
    ...(Number(stats.stranded) > 0 ? [plural(stats.stranded, "stranded package")] : []),
  ];
  const stranded = Number(dead?.count) > 0 ? Number(all?.total.stranded) : 0;
  return [
    heldPackages(stats) > 0 &&
      notice("warn", `It has ${new Intl.ListFormat("en-GB").format(contents)}, which will be lost.`),
    Number(stats.deadLetters) > 0 &&
      notice("warn", `${plural(stats.deadLetters, "dead letter")} will have no queue to return to`, [
        "Dead letters stay in their dead-letter queue. ",
        h("a", { href: href("/failures", { queue }) }, "Show them in Failures"),
      ]),
    stranded > 0 &&
      notice(
        "warn",
        `${plural(stranded, "stranded package")} in all queues`,
        "Any that depend on this queue's dead jobs lose their payloads.",
      ),
    purged && undosNotice("PURGE", purged, true),
  ];
}

/** @param {Queue} queue */
export function pauseButton({ name, paused, stats }) {
  /** @type {(label: string, action: typeof pause) => import("../core/dom.js").Child} */
  const control = (label, action) => button(label, () => action(name), { "aria-label": `${label} ${name}` });
  // A handler's pause ends by itself, so the operator can still pause the queue.
  const endEarly = !paused && stats.resumeTime && control("Resume", resume);
  return can("manage", name) && inline([endEarly, paused ? control("Resume", resume) : control("Pause", pause)]);
}

/** @param {string} name */
function pause(name) {
  openDialog("Pause queue", {
    body: h(
      "p",
      null,
      withCode(`Workers get no more packages from \`${name}\`. Submits and running packages continue.`),
    ),
    confirm: "Pause",
    async action() {
      await showChange(await call("QueueService/PauseQueue", { name }));
      toast(`Paused ${name}.`);
    },
  });
}

/** @param {string} name */
function resume(name) {
  return runAction("Resume queue", async () => {
    await showChange(await call("QueueService/ResumeQueue", { name }));
    toast(`Resumed ${name}.`);
  });
}

/** @param {Queue} queue */
export function editSettings({ name, settings, revision }) {
  /** @param {import("../core/settings.js").Setting} setting */
  function control(setting) {
    const props = { name: setting.path, value: settingText(settings, setting), placeholder: setting.unset };
    const options = CHOICES[setting.type]?.map((value) => h("option", { value }, words(value)));
    if (setting.type === "kinds") return h("div.field.full", null, field(setting.label, "input", props));
    if (!options) return field(setting.label, setting.type === "schema" ? "textarea" : "input", props);
    return field(setting.label, "select", props, options);
  }
  openDialog(`Settings of ${name}`, {
    isWide: true,
    body: Object.entries(SETTING_GROUPS).map(([title, group]) =>
      fieldset(
        title,
        h("div.fields", null, group.map(control)),
        group.some(({ type }) => type === "kinds") &&
          h("p.muted", null, withCode(`Kind concurrency is ${KIND_LIMITS_HINT}.`)),
        group.some(({ type }) => type === "rate") && h("p.muted", null, withCode(`A rate limit is ${RATE_HINT}.`)),
        group.some(({ type }) => type === "names") && h("p.muted", null, withCode(QUOTING_HINT)),
        group.map(({ note }) => note && h("p.muted", null, note)),
      ),
    ),
    confirm: "Save",
    async action(entered) {
      const { settings: changed, updateMask } = changedSettings(settings, entered);
      if (!updateMask) return;
      const request = { queue: { name, settings: changed }, updateMask, ifRevision: revision };
      async function save() {
        await showChange(await call("QueueService/UpdateQueue", request));
        toast("Saved the settings.");
      }
      const dead = "keepDead" in changed ? deadJobs((await call("QueueService/GetQueue", { name })).queue.stats) : 0;
      if (dead === 0) return save();
      const warning = `This queue has ${plural(dead, "dead job")}. Those that died longer ago than "Keep dead for" are purged now, unless they have pending undos.`;
      openDialog("Purge dead jobs", {
        body: h("p", null, warning),
        confirm: "Save and purge",
        isDestructive: true,
        action: save,
      });
    },
  });
}

/**
 * @param {string} queue
 * @param {NewPackage} [before] Fills in the form.
 * @param {import("../core/dom.js").Child[]} [differences] How the package will differ from the job that it copies.
 */
export function submitPackage(queue, before, differences = []) {
  // The same id on every try, so that a repeated submit after a lost response creates no second package.
  const id = `${before ? "again" : "test"}-${crypto.getRandomValues(new BigUint64Array(1))[0]?.toString(36)}`;
  const form = packageForm(before, field("Id", "input", { name: "id", value: id }));
  openDialog(`Submit to ${queue}`, {
    isWide: true,
    body: [differences.some(Boolean) && notice("warn", "The copy may differ from the job", ...differences), form.view],
    confirm: "Submit",
    async action(entered) {
      const item = { ...form.read(entered), queue, id: entered("id") };
      const response = await call("PackageService/Submit", { packages: [item] });
      const [result] = response.results;
      if (!result || result.error) throw new Error(result?.error?.message);
      if (result.duplicate) {
        const reason = result.id === item.id ? "was already submitted" : "already holds the unique key";
        throw new Error(`Nothing was submitted: package \`${result.id}\` ${reason}.`);
      }
      await showChange(response);
      toast("Submitted the package.");
      location.hash = packageHref(queue, result.id);
    },
  });
}
