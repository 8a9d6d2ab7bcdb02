// Who ran when on the workers and on their GPUs, and which time was free.
//
// A worker has one lane with all of its attempts, and one lane for each GPU. Time without an attempt is free only if the cluster knows
// that nothing ran. It is unknown before `known_since`, and for a GPU also while an attempt held a GPU whose id was not reported.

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
import { lanes } from "../charts/lanes.js";
import { jobLink } from "./jobs.js";

const RANGES = { hour: 3_600_000, day: 86_400_000, week: 604_800_000 };
const WORKERS_PER_PAGE = 25;
/** A GPU whose mean utilization is below this percentage counts as allocated but idle. */
const IDLE_GPU_PERCENT = 10;

const TONES = {
  busy: "Ran",
  wait: `Allocated but idle (below ${IDLE_GPU_PERCENT}%)`,
  bad: "Did not succeed",
  violet: "Some did not succeed",
  idle: "Free",
  unknown: "Unknown",
};

/** @typedef {Schema<"WorkerTimeline">} WorkerTimeline */
/** @typedef {Schema<"TimelineSpan">} Span */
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
  return [
    lanes({ label: "Attempts on workers and their GPUs", period, lanes: all, tones: TONES, noteHeading: "Free" }),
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

  const lane = (key, label, /** @type {Bar[]} */ bars, /** @type {Period[]} */ unknown) => {
    const background = backgroundBars(present, bars, unknown);
    return {
      key: `${worker.worker_id} ${key}`,
      name: `${name}, ${label}`,
      label,
      kind: "part",
      bars: [...bars, ...background],
      note: freeShare(background, present),
    };
  };

  const attempts = worker.spans.map((span) => attemptBar(span, period));
  const label = worker.removed_at ? name : link("workers", worker.worker_id, name);
  const result = [{ ...lane("all", name, attempts, forgotten), name, label, kind: "first" }];

  const gpuBars = (isWanted) => worker.spans.filter(isWanted).map((span) => gpuBar(span, period));
  const unassigned = gpuBars((span) => span.gpu_count > span.gpus.length);
  const unknown = [...forgotten, ...unassigned];
  const ids = [...new Set(worker.spans.flatMap((span) => span.gpus))].toSorted((a, b) => a.localeCompare(b, "en", { numeric: true }));
  for (const id of ids) {
    const bars = gpuBars((span) => span.gpus.includes(id));
    result.push(lane(`gpu ${id}`, id.startsWith("GPU-") ? id.slice(0, 12) : `GPU ${id}`, bars, unknown));
  }

  // The cluster learns a GPU's id only from the attempts that used it.
  const unnamed = worker.gpus - ids.length;
  if (unnamed > 0) result.push(lane("others", plural(unnamed, ids.length ? "other GPU" : "GPU"), [], unknown));
  if (unassigned.length) result.push({ ...lane("unassigned", "GPU not known", [], []), bars: unassigned, note: "" });
  return result;
}

/** @param {Span} span @param {Period} period @returns {Bar} */
function attemptBar(span, period) {
  const { attempts, failed, job_id: job, owner_name: owner, gpu_count: gpus, gpu_percent: utilization } = span;
  const name = job ? span.job_name || `…${short(job)}` : plural(attempts, "attempt");
  const details = () => [
    name + (Number(span.attempt) > 1 ? `, attempt ${span.attempt}` : "") + (owner ? `, by ${owner}` : ""),
    attempts > 1 && failed > 0 && `${count(failed)} did not succeed`,
    gpus > 0 && plural(gpus, "GPU") + (utilization === null ? "" : `, ${utilization}% mean utilization`),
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

/** The bar in a GPU's lane also shows the utilization. @param {Span} span @param {Period} period @returns {Bar} */
function gpuBar(span, period) {
  const bar = attemptBar(span, period);
  const utilization = span.gpu_percent ?? null;
  if (utilization === null) return bar;
  return { ...bar, tone: utilization < IDLE_GPU_PERCENT ? "wait" : bar.tone, text: `${utilization}% · ${bar.text}` };
}

/** Fills the time between the bars. @param {Period} present @param {Period[]} bars @param {Period[]} unknown @returns {Bar[]} */
function backgroundBars(present, bars, unknown) {
  const idle = gaps(present, [...bars, ...unknown]);
  const withTone =
    (tone) =>
    ({ from, to }) => ({ from, to, tone, isBackground: true });
  return [...idle.map(withTone("idle")), ...gaps(present, [...bars, ...idle]).map(withTone("unknown"))];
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

/** The free part of the worker's time. It is a lower bound if some time is unknown. @param {Bar[]} background @param {Period} present */
function freeShare(background, present) {
  const percent = (tone) => {
    const total = background.reduce((sum, bar) => sum + (bar.tone === tone ? bar.to - bar.from : 0), 0);
    return Math.round((total / Math.max(1, present.to - present.from)) * 100);
  };
  return `${percent("unknown") ? "≥ " : ""}${percent("idle")}%`;
}
