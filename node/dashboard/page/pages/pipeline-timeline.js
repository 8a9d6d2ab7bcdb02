// When each job of a pipeline waited and ran, and which jobs determined the pipeline's duration.
//
// The critical path begins at the job that ended last, and leads back through the dependency that ended last at each step.

import { el, empty, jobName, link, now, reason, span, stateOf, shape } from "../lib/all.js";
import { elapsedTicks } from "../charts/axes.js";
import { lanes } from "../charts/lanes.js";
import { jobLink } from "./jobs.js";

const TONES = {
  idle: "Waited for dependencies",
  wait: "Waited for a worker, a limit or an approval",
  held: "Waited for its retry (backoff)",
  violet: "Was prepared on its worker",
  busy: "Ran",
  bad: "Ran without success",
};

/**
 * A job with its times in milliseconds. A time that has not come yet is the present.
 * @typedef {{ job: Job, dependencies: Entry[], created: number, ready: number, end: number, bars: Bar[] }} Entry
 */

/** `nodes` have the dependencies of the `jobs`. @param {Schema<"Pipeline">} pipeline @param {PipelineJob[]} nodes @param {Job[]} jobs */
export function pipelineTimeline(pipeline, nodes, jobs) {
  const entries = entriesOf(nodes, jobs);
  if (!entries.length) return empty("The pipeline has no jobs.");

  const from = Date.parse(pipeline.created_at ?? "");
  const period = { from, to: Math.max(from + 1, ...entries.map(({ end }) => end)) };
  // The dependencies of a private pipeline are hidden, so its critical path and the causes of its waits are unknown.
  const path = pipeline.redacted ? [] : criticalPath(entries);

  /** @param {Entry} entry @returns {Lane} */
  const lane = (entry) => {
    const { job, bars } = entry;
    const isCritical = path.includes(entry);
    const ran = total(bars, "busy", "bad");
    return {
      key: job.id,
      name: jobName(job) + (isCritical ? ", on the critical path" : ""),
      label: [shape(stateOf(job)), link("jobs", job.id, jobName(job))],
      kind: isCritical ? "job critical" : "job",
      note: ran ? span(ran) : "–",
      bars,
    };
  };

  // The server lists the newest job first, and a job is created after its dependencies.
  const ordered = entries.toReversed().toSorted((a, b) => a.ready - b.ready || a.end - b.end);
  return [
    path.length > 0 && pathSummary(path, Boolean(pipeline.completed_at)),
    lanes({
      label: "When the jobs waited and ran",
      period,
      ticks: elapsedTicks(period),
      lanes: ordered.map(lane),
      tones: pipeline.redacted ? { ...TONES, wait: "Waited" } : TONES,
      noteHeading: "Ran",
    }),
  ];
}

/** @param {PipelineJob[]} nodes @param {Job[]} jobs @returns {Entry[]} */
function entriesOf(nodes, jobs) {
  const present = now();
  const time = (at) => (at ? Date.parse(at) : present);
  const jobsById = new Map(jobs.map((job) => [job.id, job]));

  /** @type {Map<PipelineJob, Entry>} */
  const entries = new Map();
  for (const node of nodes) {
    const job = jobsById.get(node.id);
    if (job) entries.set(node, { job, dependencies: [], created: time(job.created_at), ready: 0, end: time(job.completed_at), bars: [] });
  }

  const named = new Map([...entries].map(([node, entry]) => [node.name, entry]));
  for (const [node, entry] of entries) {
    entry.dependencies = node.depends_on.flatMap((name) => named.get(name) ?? []);
    // A job may be cancelled or skipped before all of its dependencies have ended.
    entry.ready = Math.min(entry.end, Math.max(entry.created, ...entry.dependencies.map(({ end }) => end)));
    entry.bars = barsOf(entry, present);
  }
  return [...entries.values()];
}

/** The phases of a job, which follow each other without gaps. @param {Entry} entry @param {number} present @returns {Bar[]} */
function barsOf({ job, dependencies, created, ready, end }, present) {
  /** @type {Bar[]} */
  const bars = [];
  let from = created;
  const addUntil = (/** @type {number} */ time, tone, ...details) => {
    const to = Math.min(time, end);
    if (to <= from) return;
    bars.push({
      from,
      to,
      tone,
      text: tone === "idle" ? "" : span(to - from),
      isOpen: to === present,
      href: jobLink(job.id),
      details: () => details,
    });
    from = to;
  };
  const time = (at) => (at ? Date.parse(at) : end);

  const last = endedLast(dependencies);
  addUntil(ready, "idle", last && `The last one: ${jobName(last.job)}`);

  // An array has no attempts of its own. It runs from the start of its first task.
  const runs = job.array ? (job.started_at ? [{ ...job, number: 1, scheduled_at: job.started_at, hostname: null }] : []) : job.attempts;
  for (const run of runs) {
    const where = [runs.length > 1 && `Attempt ${run.number}`, run.hostname && `on ${run.hostname}`].filter(Boolean).join(" ");
    const hasFailed = run.completed_at && run.status !== "COMPLETED";
    addUntil(time(run.scheduled_at ?? run.started_at), "wait");
    addUntil(time(run.started_at ?? run.completed_at), "violet", where);
    addUntil(time(run.completed_at), hasFailed ? "bad" : "busy", where, hasFailed && reason(run.reason));
    if ("backoff_until" in run && run.backoff_until) addUntil(time(run.backoff_until), "held");
  }

  if (!job.completed_at || runs.at(-1)?.status !== job.status) addUntil(end, "wait");
  return bars;
}

/** Of the jobs that have not ended, one that no longer waits for dependencies counts as the last. @param {Entry[]} entries */
function endedLast(entries) {
  const length = ({ ready, end }) => end - ready;
  return entries.toSorted((a, b) => a.end - b.end || length(a) - length(b)).at(-1);
}

/** @param {Entry[]} entries */
function criticalPath(entries) {
  const path = [];
  for (let entry = endedLast(entries); entry && !path.includes(entry); entry = endedLast(entry.dependencies)) path.unshift(entry);
  return path;
}

/** @param {Bar[]} bars @param {string[]} tones */
const total = (bars, ...tones) => bars.reduce((sum, { tone, from, to }) => sum + (tones.includes(tone) ? to - from : 0), 0);

/** @param {Entry[]} path @param {boolean} hasEnded */
function pathSummary(path, hasEnded) {
  const bars = path.flatMap((entry) => entry.bars);
  const names = path.map(({ job }) => jobName(job)).join(" → ");
  const subject = path.length > 1 ? "These jobs" : "This job";
  const [ran, waited] = [total(bars, "busy", "bad"), total(bars, "wait", "held", "violet")];
  const times = `${subject} ran for ${span(ran)}, and waited ${span(waited)} to start.`;
  return el("p.path", el("i.swatch.critical"), el("strong", hasEnded ? "Critical path: " : "Critical path so far: "), `${names}. `, times);
}
