// Small charts of stacked bars. Gaps in the data stay gaps.

import { el, svg } from "./dom.js";
import { count } from "./format.js";

const WIDTH = 480;
const HEIGHT = 96;

/** `slots` names the bars. Each series has a `name`, a `tone`, and `values` for the slots. */
export function chart(title, slots, series, ends = [slots[0], slots.at(-1)]) {
  const top = Math.max(1, ...slots.map((_, n) => series.reduce((sum, { values }) => sum + (values[n] ?? 0), 0)));
  const step = WIDTH / slots.length;
  const bars = slots.map((slot, n) => {
    let y = HEIGHT;
    const parts = series.map(({ tone, values }) => {
      const height = (values[n] / top) * HEIGHT;
      return height > 0 && svg("rect", { class: tone, x: n * step, y: (y -= height), width: step * 0.85, height });
    });
    return svg(
      "g",
      svg("title", `${slot}: ${series.map(({ name, values }) => `${name} ${count(values[n])}`).join(", ")}`),
      svg("rect.ground", { x: n * step, y: 0, width: step, height: HEIGHT }),
      parts,
    );
  });
  const totals = series.map(({ name, values }) => `${name}: at most ${count(Math.max(0, ...values))}`);
  return el(
    "figure.chart.panel",
    el(
      "figcaption",
      title,
      el(
        "span.legend",
        series.map(({ name, tone }) => el("span", { class: tone }, name)),
      ),
    ),
    el("small", count(Math.round(top))),
    el(
      "div.plot",
      svg(
        "svg",
        { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}. ${totals.join(", ")}` },
        bars,
      ),
    ),
    el(
      "div.ends",
      ends.map((end) => el("span", end)),
    ),
  );
}
