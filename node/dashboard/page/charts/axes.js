// The axes of charts: round ticks for values and times, and positions in percent of the plot.
//
// Labels are HTML and marks are stretched SVG, so a chart fits any width without being measured or drawn again.

import { count, el, size } from "../lib/all.js";

const [SECOND, MINUTE, HOUR, DAY] = [1000, 60_000, 3_600_000, 86_400_000];
const TIME_STEPS = [
  ...[1, 2, 5, 10, 15, 30].map((seconds) => seconds * SECOND),
  ...[1, 2, 5, 10, 15, 30].map((minutes) => minutes * MINUTE),
  ...[1, 2, 3, 6, 12].map((hours) => hours * HOUR),
  ...[1, 2, 7, 14, 30, 60, 120, 365].map((days) => days * DAY),
];
const MAX_TIME_TICKS = 8;
const MAX_VALUE_STEPS = 3;

const decimal = new Intl.NumberFormat("en", { maximumFractionDigits: 2 });
const significant = new Intl.NumberFormat("en", { maximumSignificantDigits: 3, notation: "compact" });
const DATE = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const UTC_DATE = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short", timeZone: "UTC" });
const MINUTES = new Intl.DateTimeFormat("en-GB", { timeStyle: "short" });
const SECONDS = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

/** The smallest of 1, 2, 5, 10, 20, … or 0.5, 0.2, … that is at least `minimum`. @param {number} minimum */
function decimalStep(minimum) {
  const power = 10 ** Math.floor(Math.log10(minimum));
  return power * ([1, 2, 5].find((factor) => factor * power >= minimum) ?? 10);
}

/** @type {Record<"count" | "decimal" | "mebibytes" | "percent", Unit>} */
export const UNITS = {
  count: { write: (value) => count(Math.round(value * 10) / 10), tick: significant.format, step: (min) => decimalStep(Math.max(1, min)) },
  decimal: { write: decimal.format, tick: significant.format, step: decimalStep },
  mebibytes: { write: size, tick: size, step: (min) => 2 ** Math.ceil(Math.log2(Math.max(1, min))) },
  percent: { write: (value) => `${Math.round(value)}%`, tick: (value) => `${value}%`, step: () => 50 },
};

/** The place of a value in a range, in percent. A value outside the range is at its edge. @param {Period} range @param {number} value */
export const place = ({ from, to }, value) => Math.round(Math.min(1, Math.max(0, (value - from) / (to - from || 1))) * 1e5) / 1e3;

/** The ticks from 0 to the first round value that is at least `highest`. @param {number} highest @param {Unit} unit @returns {Tick[]} */
export function valueTicks(highest, unit) {
  const top = highest || 1;
  const step = unit.step(top / MAX_VALUE_STEPS);
  return Array.from({ length: Math.ceil(top / step) + 1 }, (_, n) => ({ at: n * step, text: n ? unit.tick(n * step) : "0" }));
}

/** @param {Period} period */
const timeStep = ({ from, to }) => TIME_STEPS.find((step) => (to - from) / step <= MAX_TIME_TICKS) ?? to - from;

/** Ticks at round times of the browser's time zone. The tick at midnight shows the date. @param {Period} period @returns {Tick[]} */
export function clockTicks(period) {
  const step = timeStep(period);
  const offsetAt = (at) => new Date(at).getTimezoneOffset() * MINUTE;
  const offset = offsetAt(period.from);

  const ticks = [];
  for (let local = Math.ceil((period.from - offset) / step) * step; local + offset <= period.to; local += step) {
    // Long steps stay on round hours when daylight saving time begins or ends.
    const at = local + (step > HOUR ? offsetAt(local + offset) : offset);
    const format = local % DAY === 0 ? DATE : local % MINUTE === 0 ? MINUTES : SECONDS;
    ticks.push({ at, text: format.format(at) });
  }
  return ticks;
}

/** Ticks in the middle of some days of UTC. @param {Period[]} days @returns {Tick[]} */
export function dayTicks(days) {
  const stride = Math.ceil(days.length / MAX_TIME_TICKS);
  return days.filter((_, n) => n % stride === 0).map(({ from }) => ({ at: from + DAY / 2, text: UTC_DATE.format(from) }));
}

/** Ticks that count the time from the period's start, such as "1m 30s". @param {Period} period @returns {Tick[]} */
export function elapsedTicks(period) {
  const step = timeStep(period);
  const write = (ms) => {
    const parts = { d: ms / DAY, h: (ms % DAY) / HOUR, m: (ms % HOUR) / MINUTE, s: (ms % MINUTE) / SECOND };
    const shown = Object.entries(parts).filter(([, value]) => value >= 1);
    return shown.map(([unit, value]) => Math.floor(value) + unit).join(" ") || "0";
  };

  const length = Math.floor((period.to - period.from) / step) + 1;
  return Array.from({ length }, (_, n) => ({ at: period.from + n * step, text: write(n * step) }));
}

/** The labels of a horizontal axis. style.css hides some of them if the axis is short. @param {Period} period @param {Tick[]} ticks */
export function timeAxis(period, ticks) {
  const labels = ticks.map(({ at, text }) => el("span", { vars: { "--at": `${place(period, at)}%` } }, text));
  return el("div", { class: ticks.length > 4 ? "time-axis dense" : "time-axis", "aria-hidden": "true" }, labels);
}

/** @param {{ name: string, tone: string }[]} entries */
export function legend(entries) {
  const entry = ({ name, tone }) => el("span", el("i", { class: `swatch ${tone}` }), name);
  return el("span.legend", entries.map(entry));
}
