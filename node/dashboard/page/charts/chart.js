// A chart of values over time, as stacked bars or as an area. A value that was not measured leaves a gap.
//
//   chart({ title: "Memory", unit: UNITS.mebibytes, steps: [{ from, to }, …], series: [{ name: "Used", tone: "busy", values: [512, …] }] })

import { el, exact, svg } from "../lib/all.js";
import { clockTicks, legend, place, timeAxis, valueTicks } from "./axes.js";
import { cursor, indexAfterKey, nearest, pointerIn } from "./cursor.js";

/** The part of its step that a bar leaves free on each side. */
const BAR_MARGIN = 0.08;

/** @param {ChartOptions} options */
export function chart(options) {
  const { title, note, unit, steps, series, limit, marks = [] } = options;
  const period = options.period ?? { from: steps[0].from, to: steps[steps.length - 1].to };

  const totals = steps.map((_, n) => series.reduce((sum, { values }) => sum + (values[n] ?? 0), 0));
  const highest = Math.max(0, ...totals);
  const ticks = valueTicks(Math.max(highest, limit?.value ?? 0, options.minTop ?? 0), unit);
  const x = (at) => place(period, at);
  const y = (value) => place({ from: ticks[ticks.length - 1].at, to: 0 }, value);

  const drawing = svg(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("path.grid", { d: ticks.map(({ at }) => `M0 ${y(at)}H100`).join("") }),
    options.shape === "area" ? series.map((one) => area(steps, one, x, y)) : bars(steps, series, x, y),
    limit && svg("path.limit", { d: `M0 ${y(limit.value)}H100` }),
  );
  const markers = marks.map(({ at, tone }) => el("i", { class: `marker ${tone}`, vars: { left: `${x(at)}%` } }));
  const labels = ticks.map(({ at, text }) => el("span", { vars: { top: `${y(at)}%` } }, text));

  return el(
    "figure.chart",
    el("figcaption", title, note ? el("small", note) : legend(series)),
    el("div.value-axis", { "aria-hidden": "true" }, labels),
    el("div.plot", cursor(`${title}, at most ${unit.write(highest)}`, cursorModel(options, x)), drawing, markers),
    timeAxis(period, options.ticks ?? clockTicks(period)),
  );
}

/** @typedef {(value: number) => number} Scale */

/** One path for each series, stacked on the series before it. @param {Step[]} steps @param {ChartSeries[]} series */
function bars(steps, series, /** @type {Scale} */ x, /** @type {Scale} */ y) {
  const stacked = steps.map(() => 0);
  return series.map(({ tone, values }) => {
    let d = "";
    for (const [n, { from, to }] of steps.entries()) {
      const value = values[n];
      if (!value) continue;

      const margin = (to - from) * BAR_MARGIN;
      d += `M${x(from + margin)} ${y(stacked[n])}V${y(stacked[n] + value)}H${x(to - margin)}V${y(stacked[n])}Z`;
      stacked[n] += value;
    }
    return svg("path", { class: `bars ${tone}`, d });
  });
}

/** A line in steps, filled below. @param {Step[]} steps @param {ChartSeries} series */
function area(steps, { tone, values }, /** @type {Scale} */ x, /** @type {Scale} */ y) {
  const stretches = [];
  for (const [n, { from, to }] of steps.entries()) {
    const value = values[n];
    if (value === null) continue;

    const continues = n > 0 && values[n - 1] !== null && steps[n - 1].to === from;
    if (!continues) stretches.push({ left: x(from), line: `M${x(from)} ${y(value)}` });
    stretches[stretches.length - 1].line += `V${y(value)}H${x(to)}`;
  }

  return svg(
    "g",
    { class: tone },
    svg("path.area", { d: stretches.map(({ left, line }) => `${line}V100H${left}Z`).join("") }),
    svg("path.curve", { d: stretches.map(({ line }) => line).join("") }),
  );
}

/** A position is the index of a step. @param {ChartOptions} options @param {Scale} x @returns {CursorModel<number>} */
function cursorModel({ unit, steps, series, limit, marks = [] }, x) {
  const stepAt = (percent) => nearest(steps, ({ from, to }) => Math.max(x(from) - percent, percent - x(to)));
  const row = (tone, name, value) =>
    el("div", el("i", { class: `swatch ${tone}` }), name, " ", el("b", value === null ? "not measured" : unit.write(value)));

  return {
    start: steps.length - 1,
    atPointer: (event) => stepAt(pointerIn(event, /** @type {Element} */ (event.currentTarget)).x),
    afterKey: (index, key) => indexAfterKey(index, key, steps.length),
    item(plot, index) {
      if (!steps[index]) return null;

      const { from, to, name = exact(from) } = steps[index];
      // A mark in a gap belongs to the step before the gap.
      const isInStep = ({ at }) => (index === 0 || at >= from) && at < (steps[index + 1]?.from ?? Infinity);
      const content = [
        el("strong", name),
        series.map(({ tone, name, values }) => row(tone, name, values[index] ?? null)),
        limit && row("limit", limit.name, limit.value),
        marks.filter(isInStep).map(({ name }) => el("small", name)),
      ];
      return { plot, left: x(from), right: x(to), content };
    },
  };
}
