// Actions on a queue: pause, resume, edit the settings, and submit a test package.

import { call, messageOf } from "../core/api.js";
import { encodeText } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { words } from "../core/format.js";
import { packageHref } from "../core/router.js";
import { can, showChange } from "../core/session.js";
import { SETTING_GROUPS, changedSettings, settingText } from "../core/settings.js";
import { field, openDialog } from "../ui/dialog.js";
import { toast } from "../ui/toast.js";
import { button, notice, withCode } from "../ui/widgets.js";

/** @import { Queue } from "../core/types.js" */

/** @param {Queue} queue */
export function pauseButton({ name, paused }) {
  const label = paused ? "Resume" : "Pause";
  return (
    can("manage", name) && button(label, () => (paused ? resume : pause)(name), { "aria-label": `${label} ${name}` })
  );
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
async function resume(name) {
  try {
    await showChange(await call("QueueService/ResumeQueue", { name }));
    toast(`Resumed ${name}.`);
  } catch (error) {
    openDialog("Resume queue", { body: notice("bad", withCode(messageOf(error))) });
  }
}

/** @param {Queue} queue */
export function editSettings({ name, settings, revision }) {
  /** @param {import("../core/settings.js").Setting} setting */
  function control(setting) {
    const props = { name: setting.path, value: settingText(settings, setting), placeholder: setting.unset };
    if (setting.type !== "history")
      return field(setting.label, setting.type === "schema" ? "textarea" : "input", props);
    const options = ["NONE", "FAILURES", "ALL"].map((value) => h("option", { value }, words(value)));
    return field(setting.label, "select", props, options);
  }
  openDialog(`Settings of ${name}`, {
    isWide: true,
    body: Object.entries(SETTING_GROUPS).map(([title, group]) =>
      h("fieldset", null, h("legend", null, title), h("div.fields", null, group.map(control))),
    ),
    confirm: "Save",
    async action(entered) {
      const { settings: changed, updateMask } = changedSettings(settings, entered);
      if (!updateMask) return;
      const request = { queue: { name, settings: changed }, updateMask, ifRevision: revision };
      await showChange(await call("QueueService/UpdateQueue", request));
      toast("Saved the settings.");
    },
  });
}

/** @param {string} queue */
export function submitPackage(queue) {
  // The same id on every try, so that a repeated submit after a lost response creates no second package.
  const id = `test-${crypto.getRandomValues(new BigUint64Array(1))[0]?.toString(36)}`;
  openDialog(`Submit to ${queue}`, {
    isWide: true,
    body: h(
      "div.fields.thirds",
      null,
      field("Payload", "textarea", { name: "payload", rows: 7, value: "{}" }),
      field("Id", "input", { name: "id", value: id }),
      field("Kind", "input", { name: "kind" }),
      field("Content type", "input", { name: "contentType", value: "application/json" }),
      field("Labels", "textarea", { name: "labels", rows: 2, placeholder: "key=value, one per line" }),
    ),
    confirm: "Submit",
    async action(entered) {
      const fields = Object.fromEntries(["id", "kind", "contentType"].map((name) => [name, entered(name)]));
      const item = {
        queue,
        ...fields,
        payload: encodeText(entered("payload")),
        labels: parseLabels(entered("labels")),
      };
      const response = await call("PackageService/Submit", { packages: [item] });
      const [result] = response.results;
      if (!result || result.error) throw new Error(result?.error?.message);
      await showChange(response);
      toast(result.duplicate ? "This package was already submitted." : "Submitted the package.");
      location.hash = packageHref(queue, result.id);
    },
  });
}

/** @param {string} text */
function parseLabels(text) {
  const lines = text.split(/\r?\n/).filter((line) => line.trim());
  return Object.fromEntries(
    lines.map((line) => {
      const [key = "", ...value] = line.split("=");
      if (value.length === 0) throw new Error(`Labels: write \`${line}\` as key=value.`);
      return [key.trim(), value.join("=").trim()];
    }),
  );
}
