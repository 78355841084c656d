// A time series chart with axes, and values under the pointer or the arrow keys.

import { h, redraw } from "../core/dom.js";
import { clock, compact, zone, zonedClock } from "../core/format.js";
import { card } from "./widgets.js";

/**
 * @import { Sample } from "../core/types.js"
 * @typedef {{ label: string, tone: import("./widgets.js").Tone, value: (sample: Sample) => number }} Series
 */

const MIN_WINDOW_MS = 60_000;
const TICK_SECONDS = [20, 30, 60, 120, 300, 600, 900, 1200];
const MAX_TIME_TICKS = 5;

/**
 * Creates a chart, as a function that draws it for the current samples.
 * @param {string} title
 * @param {Series[]} series
 * @param {(value: number) => string} format
 */
export function chart(title, series, format) {
  /** @type {string | undefined} Time of the selected sample. */
  let selectedTime;

  /** @param {Sample | undefined} sample */
  function select(sample) {
    if (sample?.time === selectedTime) return;
    selectedTime = sample?.time;
    redraw();
  }

  /** @param {Sample[]} samples */
  return (samples) => {
    const [first, last] = [samples[0], samples.at(-1)];
    if (!first || !last) return card(title, h("div.chart.chart-empty.muted", null, "Waiting for the first sample…"));
    const end = Date.parse(last.time);
    const start = Math.min(Date.parse(first.time), end - MIN_WINDOW_MS);
    const levels = valueTicks(Math.max(...series.flatMap(({ value }) => samples.map(value))));
    /** @type {(time: number) => number} Positions are percentages of the plot's size. */
    const x = (time) => (100 * (time - start)) / (end - start);
    /** @type {(value: number) => number} */
    const y = (value) => 100 - (100 * value) / Math.max(...levels);
    /** @type {(sample: Sample) => number} */
    const xOf = (sample) => x(Date.parse(sample.time));
    const selected = samples.find((sample) => sample.time === selectedTime);
    const shown = selected ?? last;

    const lines = series.map(({ tone, value }) => {
      const points = samples.map((sample) => `${xOf(sample).toFixed(2)},${y(value(sample)).toFixed(2)}`).join(" ");
      const area = h("polygon", { points: `${xOf(first)},100 ${points} 100,100` });
      return h("g", { class: tone }, area, h("polyline", { points }));
    });
    const dots = series.map(({ tone, value }) =>
      h("span.chart-dot", { class: tone, style: { left: `${xOf(shown)}%`, top: `${y(value(shown))}%` } }),
    );
    const plot = {
      role: "slider",
      tabindex: 0,
      "aria-label": `${title} over time`,
      "aria-valuemin": 0,
      "aria-valuemax": samples.length - 1,
      "aria-valuenow": samples.indexOf(shown),
      "aria-valuetext": [
        zonedClock(Date.parse(shown.time)),
        ...series.map(({ label, value }) => `${label} ${format(value(shown))}`),
      ].join(", "),
      onpointermove(/** @type {PointerEvent & { currentTarget: Element }} */ event) {
        const box = event.currentTarget.getBoundingClientRect();
        const at = (100 * (event.clientX - box.left)) / box.width;
        select(samples.reduce((best, next) => (Math.abs(xOf(next) - at) < Math.abs(xOf(best) - at) ? next : best)));
      },
      onkeydown(/** @type {KeyboardEvent} */ event) {
        const index = samples.indexOf(shown);
        const next = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: samples.length - 1 }[event.key];
        if (next === undefined) return;
        event.preventDefault();
        select(samples[next] ?? shown);
      },
      onpointerleave: () => select(undefined),
      onblur: () => select(undefined),
    };
    const legend = series.map(({ label, tone, value }) =>
      h("span", null, h("span.dot", { class: tone }), `${label} `, h("strong", null, format(value(shown)))),
    );
    return card(
      title,
      h(
        "div.chart",
        null,
        h("div.legend", null, legend),
        h(
          "div.plot",
          plot,
          levels.map((level) => h("div.level", { style: { top: `${y(level)}%` } }, h("span", null, compact(level)))),
          timeTicks(start, end).map(([time, label]) => h("span.tick", { style: { left: `${x(time)}%` } }, label)),
          h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, lines.toReversed()),
          selected && h("div.cursor", { style: { left: `${xOf(selected)}%` } }),
          dots,
        ),
      ),
      h("span.muted", null, selected ? `at ${zonedClock(Date.parse(selected.time))}` : zone(end)),
    );
  };
}

/**
 * Round values from zero to at least `max`.
 * @param {number} max
 */
function valueTicks(max) {
  const rough = Math.max(max, 2) / 4;
  const magnitude = 10 ** Math.floor(Math.log10(rough));
  const step = Math.max(1, ([1, 2, 5].find((factor) => factor * magnitude >= rough) ?? 10) * magnitude);
  return Array.from({ length: Math.max(1, Math.ceil(max / step)) + 1 }, (_, index) => index * step);
}

/**
 * Round times between `start` and `end`, with their labels.
 * @param {number} start
 * @param {number} end
 */
function timeTicks(start, end) {
  const step = 1000 * (TICK_SECONDS.find((seconds) => end - start <= 1000 * seconds * MAX_TIME_TICKS) ?? 3600);
  /** @type {[number, string][]} */
  const ticks = [];
  for (let time = Math.ceil(start / step) * step; time <= end; time += step) {
    ticks.push([time, clock(time).slice(0, step < 60_000 ? 8 : 5)]);
  }
  return ticks;
}
