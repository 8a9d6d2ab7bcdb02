// A timeline: lanes of bars over one time axis. Bars that overlap lie in tracks below each other.
//
// A lane may have hundreds of bars. Only those that are wide enough for a text are elements; the others share one path for each tone.

import { el, exact, span, svg } from "../lib/all.js";
import { clockTicks, legend, place, timeAxis } from "./axes.js";
import { cursor, indexAfterKey, nearest, pointerIn } from "./cursor.js";

/** Widths in percent of the lane. */
const MIN_BAR_WIDTH = 0.15;
const MIN_ELEMENT_WIDTH = 2;
/** A lane grows up to this number of tracks. More tracks share that height, and have no texts. */
const MAX_FULL_TRACKS = 4;

/** @typedef {{ bar: Bar, left: number, right: number, top: number, bottom: number }} PlacedBar */
/** @typedef {Omit<Lane, "bars"> & { bars: PlacedBar[], tracks: number }} PlacedLane */

/** @param {LanesOptions} options */
export function lanes({ label, period, lanes: given, tones, ticks = clockTicks(period), noteHeading }) {
  const placed = given.map((lane) => layOut(lane, period));
  const usedTones = new Set(placed.flatMap(({ bars }) => bars.map(({ bar }) => bar.tone)));
  const entries = Object.entries(tones).map(([tone, name]) => ({ tone, name }));

  return el(
    "figure.lanes",
    el("figcaption", legend(entries.filter(({ tone }) => usedTones.has(tone)))),
    el("div.lane.axis", el("span.label"), timeAxis(period, ticks), el("small.note", noteHeading)),
    el("div.lane-list", cursor(label, cursorModel(placed, tones)), placed.map(laneRow)),
  );
}

/** Puts each bar into the first track that is free at its start. @param {Lane} lane @param {Period} period @returns {PlacedLane} */
function layOut(lane, period) {
  const visible = lane.bars.filter(({ from, to }) => to > period.from && from < period.to && to > from).toSorted((a, b) => a.from - b.from);

  const trackEnds = [];
  const trackOf = visible.map(({ from, to }) => {
    const free = trackEnds.findIndex((end) => end <= from);
    const track = free < 0 ? trackEnds.length : free;
    trackEnds[track] = to;
    return track;
  });

  const tracks = Math.max(1, trackEnds.length);
  const bars = visible.map((bar, n) => {
    const left = Math.min(place(period, bar.from), 100 - MIN_BAR_WIDTH);
    const right = Math.max(place(period, bar.to), left + MIN_BAR_WIDTH);
    // A background bar stands for the whole lane, because nothing overlaps it.
    const [top, bottom] = bar.isBackground ? [0, tracks] : [trackOf[n], trackOf[n] + 1];
    return { bar, left, right, top: (top / tracks) * 100, bottom: (bottom / tracks) * 100 };
  });
  return { ...lane, bars, tracks };
}

/** @param {PlacedLane} lane */
function laneRow({ key, label, note, kind = "", bars, tracks }) {
  const isWide = ({ left, right }) => right - left >= MIN_ELEMENT_WIDTH;
  /** @param {PlacedBar} placed */
  const element = ({ bar: { tone, text }, left, right, top, bottom }) => {
    const vars = { left: `${left}%`, width: `${right - left}%`, top: `${top}%`, height: `${bottom - top}%` };
    return el("span", { class: `period ${tone}`, vars }, tracks <= MAX_FULL_TRACKS && text && el("span", text));
  };

  // Background bars come first, so that their minimum width covers no other bar.
  const narrow = bars.filter((placed) => !isWide(placed));
  const ordered = [...narrow.filter(({ bar }) => bar.isBackground), ...narrow.filter(({ bar }) => !bar.isBackground)];
  const outline = ({ left, right, top, bottom }) => `M${left} ${top}H${right}V${bottom}H${left}Z`;
  const paths = [...Map.groupBy(ordered, ({ bar }) => bar.tone)].map(([tone, same]) =>
    svg("path", { class: tone, d: same.map(outline).join("") }),
  );

  return el(
    "div",
    { key, class: `lane ${kind}`, vars: { "--tracks": Math.min(tracks, MAX_FULL_TRACKS) } },
    el("span.label", label),
    el(
      "div.track",
      bars.filter(isWide).map(element),
      paths.length > 0 && svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" }, paths),
    ),
    el("small.note", note),
  );
}

/** @param {PlacedLane[]} lanes @param {Record<string, string>} tones @returns {CursorModel<{ lane: number, bar: number }>} */
function cursorModel(lanes, tones) {
  const filled = [...lanes.keys()].filter((lane) => lanes[lane].bars.length);

  const barAt = (lane, x, y) => {
    const distance = ({ left, right, top, bottom }) => Math.max(0, left - x, x - right) + Math.max(0, top - y, y - bottom) / 10;
    // The pointer prefers a thin bar to the background next to it.
    return { lane, bar: nearest(lanes[lane].bars, (placed) => distance(placed) + (placed.bar.isBackground ? 0.4 : 0)) };
  };

  return {
    start: { lane: filled[0], bar: 0 },

    atPointer(event) {
      const track = /** @type {Element} */ (event.target).closest(".track");
      if (!track) return null;

      const { x, y } = pointerIn(event, track);
      const rows = [.../** @type {Element} */ (event.currentTarget).children];
      const lane = rows.findIndex((row) => row.contains(track));
      return barAt(lane, x, y);
    },

    afterKey({ lane, bar }, key) {
      const bars = lanes[lane]?.bars ?? [];
      const step = { ArrowUp: -1, ArrowDown: 1 }[key];
      if (step) {
        const next = filled[filled.indexOf(lane) + step];
        const { left = 0, right = 0 } = bars[bar] ?? {};
        return next === undefined ? { lane, bar } : barAt(next, (left + right) / 2, 0);
      }

      const next = indexAfterKey(bar, key, bars.length);
      return next === null ? null : { lane, bar: next };
    },

    item(chart, { lane, bar }) {
      const found = lanes[lane]?.bars[bar];
      if (!found) return null;

      const { from, to, tone, details, isOpen, href } = found.bar;
      const content = [
        el("strong", lanes[lane].name),
        el("div", el("i", { class: `swatch ${tone}` }), tones[tone], " ", el("b", span(to - from))),
        details?.().map((line) => line && el("div", line)),
        el("small", `${exact(from)} to ${isOpen ? "now" : exact(to)}`),
      ];
      return { ...found, plot: chart.children[lane].children[1], content, href };
    },
  };
}
