// The fields of a package filter. Each edit goes to the URL at once, so the form never shows a filter that is not applied.

import { h, redraw } from "../core/dom.js";
import { FILTER_FIELDS } from "../core/filter.js";
import { localTime, zone } from "../core/format.js";
import { param, setParams } from "../core/router.js";
import { field } from "./dialog.js";
import { button } from "./widgets.js";

/** Shown without a value. A phone has space only for the first. */
const COMMON = ["q", "queue", "kind", "labels"];
const TYPING_PAUSE_MS = 250;

/**
 * @param {import("../core/types.js").Filter} [scope] Conditions that the page itself sets, which get no field.
 * @param {import("../core/filter.js").FilterField<string>[]} [allFields]
 * @param {string[]} [common] The names of the fields that are shown without a value.
 */
export function filterForm(scope = {}, allFields = FILTER_FIELDS, common = COMMON) {
  const fields = allFields.filter(({ key }) => !(key in scope));
  // A field that has had a value stays, so that it does not vanish while the user edits it.
  const used = new Set(common.slice(0, 1));
  let lastEdit = -Infinity;

  /** @param {import("../core/filter.js").FilterField<string>} filterField */
  function control({ name, label, isTime, hint }) {
    /** @param {{ target: HTMLInputElement }} event */
    function oninput({ target: { value } }) {
      lastEdit = performance.now();
      setParams({ [name]: isTime && value ? new Date(value).toISOString() : value, page: "" });
    }
    const props = { name: `filter-${name}`, class: !used.has(name) && "spare", autocomplete: "off", oninput };
    if (!isTime) return field(label, "input", { ...props, type: "search", placeholder: hint, value: param(name) });
    const time = Date.parse(param(name));
    const value = Number.isNaN(time) ? "" : localTime(time).replace(/:00$/, "");
    const timeProps = { ...props, type: "datetime-local", step: "any", max: "9999-01-01T00:00", value };
    return field(`${label} (${zone(time || Date.now())})`, "input", timeProps);
  }

  function showAll() {
    fields.forEach(({ name }) => used.add(name));
    redraw();
  }

  function view() {
    const given = fields.filter(({ name }) => param(name));
    given.forEach(({ name }) => used.add(name));
    const clear = () => setParams({ ...Object.fromEntries(given.map(({ name }) => [name, ""])), page: "" });
    return h(
      "div.fields.filters",
      { role: "group", "aria-label": "Filter" },
      fields.map((each) => (used.has(each.name) || common.includes(each.name)) && control(each)),
      h(
        "div.inline",
        null,
        fields.some(({ name }) => !used.has(name)) && button("More filters", showAll),
        given.length > 0 && button("Clear", clear),
      ),
    );
  }

  /** Delays a request while the user types, because each one can examine many packages. */
  async function debounce() {
    const delay = lastEdit + TYPING_PAUSE_MS - performance.now();
    if (delay > 0) await new Promise((resolve) => setTimeout(resolve, delay));
  }

  return { view, debounce };
}
