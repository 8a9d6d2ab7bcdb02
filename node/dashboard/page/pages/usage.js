// Who has used how much, by day, and whose turn it is under fair share.

import { count, el, empty, exact, filterChoice, filters, head, money, section, sentence, table } from "../lib/all.js";
import { dayTicks, UNITS } from "../charts/axes.js";
import { chart } from "../charts/chart.js";

const KINDS = Object.entries({ gpu_hours: "GPU hours", core_hours: "Core hours", memory_gib_hours: "Memory in GiB hours" });
const GROUPS = ["user", "team", "queue", "pool"].map((by) => [sentence(by), by]);
const PERIODS = [
  ["Week", "7d"],
  ["Month", ""],
  ["Year", "365d"],
];
const TONES = ["busy", "good", "wait", "bad", "violet", "quiet"];
const DAY_MS = 86_400_000;
/** @type {Unit} */
const COST = { ...UNITS.decimal, write: money };

const tenths = (hours) => Math.round(hours * 10) / 10;
const percent = (part) => `${Math.round(part * 100)}%`;

function shareRow({ name, parent, weight, target, usage: used, running, waiting }) {
  const indent = parent && (parent.startsWith("queue:") ? "indent-1" : "indent-2");
  return [el("div", { class: indent ?? "strong" }, name), count(weight), percent(target), percent(used), count(running), count(waiting)];
}

const shares = (rows) =>
  section(
    "Shares",
    el("p.quiet", "Each row's part of the weights and of the recent usage under its parent. The first row that waits has the next turn."),
    table("Shares", ["Name.main", "Weight.num.wide", "Target.num", "Usage.num", "Running.num.wide", "Waiting.num"], rows, null, shareRow),
  );

/** The cluster counts usage by the days of UTC. @returns {(Step & { name: string })[]} */
function daysOf({ first_day: first, last_day: last }) {
  const days = [];
  for (let from = Date.parse(first); from <= Date.parse(last); from += DAY_MS) {
    days.push({ from, to: from + DAY_MS, name: new Date(from).toISOString().slice(0, 10) });
  }
  return days;
}

/** @param {View} view */
export function usage(view) {
  const query = { by: view.query.get("by"), since: view.query.get("since") };
  view.keep(async () => {
    const [{ by, items, counted_since: counted }, daily, tree] = await Promise.all([
      view.get("usage", query),
      view.get("usage", { ...query, daily: true }),
      view.optional("scheduler/shares"),
    ]);
    const days = daysOf(daily);
    // The largest come first, and the last tone is for all others.
    const tone = new Map(items.map(({ name }, n) => [name, Math.min(n, TONES.length - 1)]));
    const named = (name) => name ?? `no ${by}`;
    const series = (key) =>
      TONES.slice(0, items.length).map((colour, n) => {
        const sums = {};
        for (const row of daily.items) if (tone.get(row.name) === n) sums[row.day] = (sums[row.day] ?? 0) + row[key];
        const values = days.map(({ name }) => sums[name] ?? 0);
        return { name: n === TONES.length - 1 ? "others" : named(items[n].name), tone: colour, values };
      });
    const kinds = items.some((row) => row.cost > 0) ? [...KINDS, ["cost", "Cost"]] : KINDS;
    view.show(
      head("Usage"),
      filters(filterChoice("By", "by", GROUPS, "user"), filterChoice("Period", "since", PERIODS)),
      counted && el("p.quiet", `Counted since ${exact(counted)}.`),
      items.length
        ? [
            el(
              "div.columns",
              kinds.map(([key, title]) =>
                el(
                  "div.panel",
                  chart({
                    title: `${title} per day`,
                    unit: key === "cost" ? COST : UNITS.decimal,
                    steps: days,
                    ticks: dayTicks(days),
                    series: series(key),
                  }),
                ),
              ),
            ),
            table("Usage", [`${sentence(by)}.main`, ...kinds.map(([, title]) => `${title}.num`)], items, "name", (row) => [
              named(row.name),
              ...kinds.map(([key]) => (key === "cost" ? money(row.cost) : count(tenths(row[key])))),
            ]),
          ]
        : empty("No job has run in this period."),
      tree && tree.items.length > 0 && shares(tree.items),
    );
  });
}
