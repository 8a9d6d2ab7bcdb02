// Who ran when on the workers and on their GPUs, and which time was free.
//
// A worker has one lane with all of its attempts, and one lane for each GPU. Time without an attempt is free only if the worker could
// get jobs, and the cluster knows that nothing ran. It is unknown before `known_since` and where jobs were removed, and for a GPU also
// while an attempt held a GPU whose id was not reported.

import {
  anchor,
  choice,
  count,
  el,
  empty,
  exact,
  filterChoice,
  filtered,
  filterField,
  filters,
  head,
  link,
  now,
  pager,
  plural,
  route,
  section,
  short,
} from "../lib/all.js";
import { GPU_TONES, gpuName, phaseBars } from "../charts/gpu-phases.js";
import { lanes } from "../charts/lanes.js";
import { jobLink } from "./jobs.js";

const RANGES = { hour: 3_600_000, day: 86_400_000, week: 604_800_000 };
const WORKERS_PER_PAGE = 25;

const TONES = {
  ...GPU_TONES,
  bad: "Did not succeed",
  violet: "Some did not succeed",
  idle: "Free",
  offline: "Offline",
  drained: "Drained",
  unknown: "Unknown",
};

/** @typedef {Schema<"WorkerTimeline">} WorkerTimeline */
/** @typedef {Schema<"TimelineSpan">} Span */
/** @typedef {Schema<"TimelineTotals">} Totals */
/** @typedef {{ range: string, period: Period, items: WorkerTimeline[], next_cursor?: string | null, problem?: string }} Timeline */

/** The page with the timelines of all workers. @param {View} view */
export function timeline(view) {
  const { worker, gpus, cursor } = Object.fromEntries(view.query);
  view.keep(async () => {
    const found = await loadTimeline(view, { worker, gpus: gpus === "true" || null, cursor, limit: WORKERS_PER_PAGE });
    const kinds = [
      ["All workers", ""],
      ["With GPUs", "true"],
    ];

    view.show(
      head("Timeline"),
      filters(
        found && rangeControls(found),
        filterChoice("Workers", "gpus", kinds),
        filterField("worker", { placeholder: "host or id", "data-key": "/" }),
      ),
      found?.items.length ? workerLanes(found) : empty("No worker can be shown for this time.", found?.problem ?? ""),
      pager(found?.next_cursor, "First", "Next"),
    );
  });
}

/** The timeline on a worker's own page. @param {Timeline | null} found */
export const timelineSection = (found) =>
  found &&
  section(
    "Timeline",
    filters(rangeControls(found)),
    found.items.length ? workerLanes(found) : empty("The worker did not exist at this time."),
  );

/**
 * Loads the range that the address names. The default is a day, or the time since the first worker joined if that is below an hour.
 * Returns null if the node has no timelines.
 * @param {View} view @param {Query<"timeline">} query @returns {Promise<Timeline | null>}
 */
export async function loadTimeline(view, query) {
  const until = Math.min(now(), Date.parse(view.query.get("until") ?? "") || Infinity);
  const load = async (range, from = until - RANGES[range]) => {
    const period = { from, to: until };
    const times = { since: new Date(period.from).toISOString(), until: new Date(period.to).toISOString() };
    const page = await filtered(view.optional("timeline", { ...query, ...times }));
    return page && { ...page, range, period };
  };

  const wanted = view.query.get("range") ?? "";
  if (Object.hasOwn(RANGES, wanted)) return load(wanted);

  const day = await load("day");
  const firstJoin = Math.min(...(day?.items ?? []).map((worker) => Date.parse(worker.joined_at ?? "")));
  return firstJoin > until - RANGES.hour && firstJoin < until ? load("hour", firstJoin) : day;
}

/** @param {Timeline} timeline */
function rangeControls({ range, period }) {
  const ranges = [
    ["Hour", "hour"],
    ["Day", "day"],
    ["Week", "week"],
  ];
  const change = (parameters) => route.changed({ cursor: route.parameter("cursor"), ...parameters });
  const endingAt = (at) => change({ range, until: at < now() ? new Date(at).toISOString() : null });
  const isWholeRange = period.to - period.from === RANGES[range];
  const isPast = Boolean(route.parameter("until"));

  return [
    choice("Time range", ranges, isWholeRange ? range : "", (range) => route.open(change({ range }))),
    isWholeRange && anchor(endingAt(period.from), "Earlier", "button"),
    isPast && [anchor(endingAt(period.to + RANGES[range]), "Later", "button"), anchor(endingAt(Infinity), "Now", "button")],
  ];
}

/** @param {Timeline} timeline */
function workerLanes({ items, period }) {
  const namesakes = Map.groupBy(items, ({ hostname }) => hostname);
  const nameOf = ({ hostname, worker_id: id }) => (hostname && !namesakes.get(hostname)?.[1] ? hostname : `${hostname} …${short(id)}`);

  const all = items.flatMap((worker) => lanesOf(worker, nameOf(worker), period));
  const noteHeading = items.some((worker) => worker.gpu_totals.some((totals) => totals.idle_ms)) ? "Free + idle" : "Free";
  return [
    lanes({ label: "Attempts on workers and their GPUs", period, lanes: all, tones: TONES, noteHeading }),
    el("p.quiet", el("small", `From ${exact(period.from)} until ${route.parameter("until") ? exact(period.to) : "now"}.`)),
  ];
}

/** @param {WorkerTimeline} worker @param {string} name @param {Period} period @returns {Lane[]} */
function lanesOf(worker, name, period) {
  const present = {
    from: Math.max(period.from, Date.parse(worker.joined_at ?? "") || 0),
    to: Math.min(period.to, Date.parse(worker.removed_at ?? "") || Infinity),
  };
  const forgotten = worker.known_since ? [{ from: present.from, to: Date.parse(worker.known_since) }] : [];
  const periodOf = (/** @type {any} */ { since, until }) => ({ from: Date.parse(since), to: Date.parse(until) || Infinity });
  const absences = worker.absences.map((absence) => ({ ...periodOf(absence), tone: absence.offline ? "offline" : "drained" }));

  const lane = (key, label, /** @type {Bar[]} */ bars, /** @type {Period[]} */ unknown, /** @type {Totals} */ totals) => ({
    key: `${worker.worker_id} ${key}`,
    name: `${name}, ${label}`,
    label,
    kind: "part",
    bars: [...bars, ...backgroundBars(present, bars, absences, unknown)],
    note: shares(totals, present),
  });

  const attempts = worker.spans.map((span) => attemptBar(span, period));
  const label = worker.removed_at ? name : link("workers", worker.worker_id, name);
  const removed = worker.removed.map(periodOf);
  const result = [{ ...lane("all", name, attempts, [...forgotten, ...removed], worker.totals), name, label, kind: "first" }];

  const gpuBars = (gpu, isWanted) =>
    worker.spans.filter(isWanted).flatMap((span) => phaseBars(attemptBar(span, period), span.gpu_phases, gpu));
  const unassigned = gpuBars(null, (span) => span.gpu_count > span.gpus.length);
  const unknown = [...forgotten, ...unassigned, ...worker.removed.filter((period) => period.had_gpus).map(periodOf)];
  const named = worker.gpu_totals.filter(({ gpu }) => gpu);
  for (const totals of named.toSorted((a, b) => String(a.gpu).localeCompare(String(b.gpu), "en", { numeric: true }))) {
    const gpu = String(totals.gpu);
    const bars = gpuBars(gpu, (span) => span.gpus.includes(gpu));
    result.push(lane(`gpu ${gpu}`, gpuName(gpu), bars, unknown, totals));
  }

  // The cluster learns a GPU's id only from the attempts that used it.
  const others = worker.gpu_totals.find(({ gpu }) => !gpu);
  if (others) result.push(lane("others", plural(worker.gpus - named.length, named.length ? "other GPU" : "GPU"), [], unknown, others));
  if (unassigned.length) result.push({ ...lane("unassigned", "GPU not known", [], [], worker.totals), bars: unassigned, note: "" });
  return result;
}

/** @param {Span} span @param {Period} period @returns {Bar} */
function attemptBar(span, period) {
  const { attempts, failed, job_id: job, owner_name: owner, gpu_count: gpus } = span;
  const name = job ? span.job_name || `…${short(job)}` : plural(attempts, "attempt");
  const details = () => [
    name + (Number(span.attempt) > 1 ? `, attempt ${span.attempt}` : "") + (owner ? `, by ${owner}` : ""),
    attempts > 1 && failed > 0 && `${count(failed)} did not succeed`,
    gpus > 0 && plural(gpus, "GPU"),
  ];

  return {
    from: Date.parse(span.started_at ?? ""),
    to: span.ended_at ? Date.parse(span.ended_at) : Math.max(period.to, now()),
    isOpen: !span.ended_at,
    tone: failed === attempts ? "bad" : failed ? "violet" : "busy",
    text: owner ? `${name} · ${owner}` : name,
    href: job ? jobLink(job) : undefined,
    details,
  };
}

/**
 * Fills the time between the bars.
 * @param {Period} present @param {Period[]} bars @param {Bar[]} absences @param {Period[]} unknown @returns {Bar[]}
 */
function backgroundBars(present, bars, absences, unknown) {
  const free = gaps(present, [...bars, ...absences, ...unknown]);
  const notKnown = gaps(present, [...bars, ...absences, ...free]);
  const withTone = (tone, periods) => periods.map(({ from, to }) => ({ from, to, tone, isBackground: true }));
  const absent = absences.flatMap(({ from, to, tone }) =>
    withTone(tone, gaps({ from: Math.max(from, present.from), to: Math.min(to, present.to) }, bars)),
  );
  return [...withTone("idle", free), ...withTone("unknown", notKnown), ...absent];
}

/** The parts of `whole` that none of the `periods` covers. @param {Period} whole @param {Period[]} periods @returns {Period[]} */
function gaps(whole, periods) {
  const found = [];
  let from = whole.from;
  for (const period of periods.toSorted((a, b) => a.from - b.from)) {
    found.push({ from, to: Math.min(period.from, whole.to) });
    from = Math.max(from, period.to);
  }

  found.push({ from, to: whole.to });
  return found.filter((gap) => gap.to > gap.from);
}

/** The free and the idle part of a lane. The free part is a lower bound if some time is unknown. @param {Totals} totals */
function shares(totals, /** @type {Period} */ present) {
  const percent = (ms) => Math.round((ms / Math.max(1, present.to - present.from)) * 100);
  const free = `${percent(totals.unknown_ms) ? "≥ " : ""}${percent(totals.free_ms)}%`;
  return percent(totals.idle_ms) ? `${free} + ${percent(totals.idle_ms)}%` : free;
}
