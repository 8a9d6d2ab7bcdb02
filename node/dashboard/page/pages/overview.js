// Whether all is well.

import {
  ago,
  anchor,
  count,
  el,
  empty,
  head,
  meters,
  now,
  panel,
  plural,
  route,
  shape,
  startAgent,
  stateWord,
  withoutRepeats,
} from "../lib/all.js";
import { UNITS } from "../charts/axes.js";
import { chart } from "../charts/chart.js";
import { health } from "./cluster.js";
import { jobTable } from "./jobs.js";

const FAILURES = 8;
/** Lists are in the order of submission, and a long job fails late. @param {Job[]} jobs */
const endedLast = (jobs) => jobs.toSorted((a, b) => Date.parse(b.completed_at ?? "") - Date.parse(a.completed_at ?? "")).slice(0, FAILURES);
const ENDED = { completed: "good", failed: "bad", timeout: "bad", cancelled: "quiet" };
const WORK = { running: "busy", pending: "wait", scheduled: "quiet" };
/** The time ranges of the charts, the longest first. The nodes take a sample every 10 seconds, and keep a day of them. */
const RANGES = [
  { name: "24 h", minutes: 1440, stepSeconds: 1800 },
  { name: "6 h", minutes: 360, stepSeconds: 600 },
  { name: "2 h", minutes: 120, stepSeconds: 180 },
  { name: "45 min", minutes: 45, stepSeconds: 60 },
  { name: "15 min", minutes: 15, stepSeconds: 30 },
  { name: "5 min", minutes: 5, stepSeconds: 10 },
];
const MAX_CHART_AGE_MS = 60_000;

/** Loads the charts' series for the shortest range that has all of their data. A node without metrics has none. @param {View} view */
async function loadHistory(view, range = RANGES[0]) {
  const startOf = ({ minutes }) => now() - minutes * 60_000;
  const query = { step: `${range.stepSeconds}s`, since: new Date(startOf(range)).toISOString() };
  const load = async (metric) => (await view.optional("metrics/series", { metric, ...query }))?.items ?? [];
  const [ended, work] = await Promise.all([load("hodei_jobs_ended_total"), load("hodei_jobs")]);

  // A long step says only roughly when the data begins, so a shorter range may lead to an even shorter one.
  const times = [...ended, ...work].flatMap(({ points }) => points.filter(({ value }) => value).map(({ at }) => Date.parse(at ?? "")));
  const shortest = times.length ? RANGES.findLast((other) => startOf(other) <= Math.min(...times)) : undefined;
  return shortest && shortest.minutes < range.minutes ? loadHistory(view, shortest) : { range, ended, work };
}

/** @param {View} view */
export function overview(view) {
  /** @type {Awaited<ReturnType<typeof loadHistory>>} */
  let history;
  let historyExpiresAt = 0;

  const refreshHistory = async () => {
    if (Date.now() < historyExpiresAt) return;
    history = await loadHistory(view);
    historyExpiresAt = Date.now() + Math.min(MAX_CHART_AGE_MS, history.range.stepSeconds * 1000);
  };

  view.keep(async () => {
    const [queue, cluster, failures] = await Promise.all([
      view.get("queue"),
      view.get("cluster"),
      withoutRepeats(view, "jobs", { status: "FAILED,TIMEOUT", limit: 100, summary: true }),
      refreshHistory(),
    ]);
    const { range, ended, work } = history;
    view.show(
      head("Overview"),
      numbers(queue, cluster),
      el("div.columns", waits(queue), capacity(queue)),
      ended.length + work.length > 0 &&
        el("div.columns", historyChart("Ended jobs", ended, ENDED, range), historyChart("Running and waiting jobs", work, WORK, range)),
      el(
        "section",
        { key: "failures" },
        el("h2", "Recent failures"),
        failures.items.length
          ? jobTable(endedLast(failures.items))
          : empty(
              failures.next_cursor ? "None of the newest jobs has failed." : "No job has failed.",
              "Jobs that fail or run out of time appear here.",
            ),
        failures.items.length > FAILURES && el("nav.pages", anchor(route.to("jobs", { status: "FAILED,TIMEOUT" }), "All failures")),
      ),
    );
  }, "job");
}

/** @param {string} title @param {Schema<"Series">[]} found @param {Record<string, string>} tones */
function historyChart(title, found, tones, range) {
  if (!found[0]?.points.length) return null;

  const starts = found[0].points.map(({ at }) => Date.parse(at ?? ""));
  const steps = starts.map((from) => ({ from, to: from + range.stepSeconds * 1000 }));
  const series = found.map(({ labels: { state }, points }) => ({
    name: stateWord(state.toUpperCase()),
    tone: tones[state],
    values: points.map(({ value }) => value ?? null),
  }));
  return el("div.panel", chart({ title: `${title}, last ${range.name}`, unit: UNITS.count, steps, series }));
}

/** @param {Queue} queue @param {Cluster} cluster */
function numbers(queue, cluster) {
  const { state, text } = health(cluster);
  const tile = (href, name, value, note) => el("a.tile", { href }, el("span", name), el("strong.num", value), el("small", note));
  const { workers } = queue;
  // Held jobs wait for somebody, not in the queue.
  const held = queue.blocked.find((row) => row.blocker === "held")?.jobs ?? 0;
  const waiting = queue.pending - held;
  const away = workers.draining + workers.set_aside + workers.lacking + workers.absent;
  const oldest = queue.oldest_submitted_at ? ["oldest submitted ", ago(queue.oldest_submitted_at)] : "no job is waiting";

  return el(
    "div.tiles",
    tile(
      route.to("jobs", { status: "RUNNING" }),
      "Running",
      count(queue.running),
      queue.scheduled ? `${count(queue.scheduled)} about to start` : "jobs",
    ),
    tile(route.to("jobs", { status: "PENDING,SCHEDULED" }), "Pending", count(waiting), held ? `and ${plural(held, "held job")}` : oldest),
    tile(route.to("workers"), "Workers", count(workers.ready), away ? `available, ${count(away)} unavailable` : "available"),
    tile(route.to("cluster"), "Cluster", [shape(state), cluster.leader ? ` Node ${cluster.leader} leads` : " No leader"], text),
  );
}

/** @param {Queue} queue */
function waits(queue) {
  const rows = queue.blocked.toSorted((a, b) => b.jobs - a.jobs);
  return panel(
    "What jobs wait for",
    rows.length
      ? el(
          "ul.counts",
          rows.map((row) =>
            el(
              "li",
              { key: row.blocker ?? "" },
              el("span.num", count(row.jobs)),
              el("span", row.blocker_text, row.until && el("small", " (the earliest can start ", ago(row.until), ")")),
            ),
          ),
          queue.jobs_not_judged > 0 && el("li", el("span.num", count(queue.jobs_not_judged)), "not examined yet"),
        )
      : empty("No job is waiting.", queue.running ? `${plural(queue.running, "job")} running.` : ""),
  );
}

/** @param {Queue} queue */
function capacity({ capacity: total, used, workers }) {
  if (!total || !workers.ready) {
    return panel("Capacity", empty("No worker is available.", startAgent()));
  }
  return panel("Capacity", meters(used, total));
}
