// Modal dialogs for confirmations, forms and details. A dialog stays open and shows the error if its action fails.

import { ApiError, call, messageOf } from "../core/api.js";
import { h, render } from "../core/dom.js";
import { button, notice, withCode } from "./widgets.js";

/**
 * @import { Child, Props } from "../core/dom.js"
 * @typedef {object} Content
 * @property {Child} body
 * @property {string} [confirm] Label of the button that runs `action`.
 * @property {(field: (name: string) => string) => Promise<void>} [action] Receives the values of the form's fields.
 * @property {{ label: string, open: () => void } | false} [alternative] A button that leads to another dialog instead.
 * @property {boolean} [isDestructive]
 * @property {boolean} [isWide]
 */

/** @type {Map<HTMLDialogElement, () => void>} The forms that have an action, each with a function that clears its error. */
const forms = new Map();
/** @type {Set<HTMLDialogElement>} The forms that are hidden behind the sign-in page. */
const drafts = new Set();

export const hasDraft = () => drafts.size > 0;

/** Uncovers the sign-in page. Open forms are hidden with what was typed, and other dialogs are closed. */
export function hideDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) {
    if (dialog.open && forms.has(dialog)) drafts.add(dialog);
    dialog.close();
  }
}

export function showDrafts() {
  for (const dialog of drafts) {
    forms.get(dialog)?.();
    dialog.showModal();
  }
  drafts.clear();
}

/** @param {HTMLDialogElement} dialog */
function discard(dialog) {
  forms.delete(dialog);
  drafts.delete(dialog);
  dialog.remove();
}

/**
 * @param {string} title
 * @param {Content | Promise<Content>} content
 */
export function openDialog(title, content) {
  const dialog = document.body.appendChild(document.createElement("dialog"));
  dialog.setAttribute("aria-label", title);
  dialog.onclose = () => dialog.open || drafts.has(dialog) || discard(dialog);
  /** @type {Content} */
  let current = content instanceof Promise ? { body: h("p.muted", null, "Working…") } : content;
  let [error, isRunning] = ["", false];

  /** @param {() => Promise<void>} task */
  async function run(task) {
    [error, isRunning] = ["", true];
    draw();
    await task().catch(
      (failure) => (error = current.action ? withLabels(explain(failure), dialog) : messageOf(failure)),
    );
    isRunning = false;
    draw();
    // The user closed the dialog while its action was running.
    if (error && !dialog.open && !drafts.has(dialog) && current.action)
      openDialog(title, { body: notice("bad", withCode(error)) });
  }

  /** @param {SubmitEvent & { currentTarget: HTMLFormElement }} event */
  function onsubmit(event) {
    event.preventDefault();
    const [values, { action }] = [new FormData(event.currentTarget), current];
    if (action && !isRunning) void run(() => action((name) => String(values.get(name) ?? "")).then(finish));
  }

  function finish() {
    if (drafts.has(dialog)) discard(dialog);
    else dialog.close();
  }

  function clearError() {
    error = "";
    draw();
  }

  function draw() {
    const { body, confirm, alternative, isDestructive, isWide } = current;
    const confirmProps = { class: isDestructive ? "danger" : "primary", "aria-disabled": String(isRunning) };
    if (current.action && dialog.isConnected) forms.set(dialog, clearError);
    dialog.classList.toggle("wide", isWide === true);
    render(
      dialog,
      h(
        "form",
        { onsubmit, autocomplete: "off" },
        h("h2", null, title),
        h("div.dialog-body", null, (confirm || !error) && body),
        h("div", { role: "alert" }, error && notice("bad", withCode(error))),
        h(
          "div.dialog-buttons",
          null,
          button(confirm ? "Back" : "Close", () => dialog.close()),
          alternative &&
            button(alternative.label, () => {
              dialog.close();
              alternative.open();
            }),
          confirm && h("button.button", confirmProps, confirm),
        ),
      ),
    );
  }

  draw();
  dialog.showModal();
  if (content instanceof Promise) void run(async () => void (current = await content));
}

/**
 * Runs an action that needs no confirmation, and opens a dialog only if it fails.
 * @param {string} title
 * @param {() => Promise<void>} action
 */
export function runAction(title, action) {
  return action().catch((error) => openDialog(title, { body: notice("bad", withCode(messageOf(error))) }));
}

/** @param {unknown} error */
function explain(error) {
  const isUnknown = error instanceof ApiError && [0, 504].includes(error.status);
  if (isUnknown) return `${error.message} The request may still have been applied; check before you repeat it.`;
  const isStale = error instanceof ApiError && error.reason === "REVISION_MISMATCH";
  return isStale ? "This changed after the dialog opened. Go back, check it, and try again." : withoutRepeats(error);
}

/**
 * The server drops an invalid value, and can then report its field again as missing. This keeps the first problem.
 * @param {unknown} error
 */
function withoutRepeats(error) {
  const fields = error instanceof ApiError ? error.fields : [];
  return fields
    .filter(({ field }, index) => fields.findIndex((other) => other.field === field) < index)
    .reduce((text, { field, description }) => text.replace(`; \`${field}\`: ${description}`, ""), messageOf(error));
}

/**
 * Fails if a name is in use. Creating is idempotent in the API, so its response does not show that.
 * @param {"queue" | "schedule"} noun
 * @param {string} name
 */
export async function requireFreeName(noun, name) {
  try {
    await call(noun === "queue" ? "QueueService/GetQueue" : "ScheduleService/GetSchedule", { name });
  } catch (error) {
    if (error instanceof ApiError && !error.isTemporary) return;
    throw error;
  }
  throw new Error(`Name: ${noun} \`${name}\` already exists. Choose another name.`);
}

/**
 * Replaces the paths in the server's message, such as `queue.settings.max_attempts`, with the labels of their fields.
 * @param {string} message
 * @param {HTMLDialogElement} dialog
 */
function withLabels(message, dialog) {
  const labels = [...dialog.querySelectorAll("label")];
  return message.replace(/(?<=^|; )`([\w.[\]]+)`(?=: )/g, (found, /** @type {string} */ path) => {
    const name = `.${path.replace(/_(\w)/g, (_, letter) => letter.toUpperCase())}`;
    return labels.find(({ htmlFor }) => name.endsWith(htmlFor.replace("field-", ".")))?.textContent ?? found;
  });
}

/** @type {(label: string, tag: string, props: Props, ...children: Child[]) => Child} A labelled form control. */
export const field = (label, tag, props, ...children) =>
  h(
    "div.field",
    { class: tag === "textarea" && "full" },
    h("label", { for: `field-${props.name}` }, label),
    h(tag, { id: `field-${props.name}`, spellcheck: "false", ...props }, children),
  );

/** @type {(title: string, ...children: Child[]) => Child} */
export const fieldset = (title, ...children) => h("fieldset", null, h("legend", null, title), children);

addEventListener("hashchange", () => {
  drafts.forEach(discard);
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
});
