// What a job uses over time, beside what it requested: a chart for each resource, with the attempts and checkpoints marked.

import { el, exact, field, ifAllowed, now, select } from "../lib/all.js";
import { legend, UNITS } from "../charts/axes.js";
import { chart } from "../charts/chart.js";
import { GPU_TONES, gpuName, phaseBars } from "../charts/gpu-phases.js";
import { lanes } from "../charts/lanes.js";

/** Each request for a running attempt goes to its agent. */
const POLL_INTERVAL_MS = 5000;
/** The last part of a history may be stored after its attempt has ended. */
const UPLOAD_DELAY_MS = 15_000;

/** @typedef {Schema<"UsageHistory">} UsageHistory */

/** @param {View} view @param {string} id @param {() => void} changed */
export function jobUsage(view, id, changed) {
  /** @type {Job} */
  let job;
  /** @type {UsageHistory[]} */
  let histories = [];
  /** The server's words for what the running attempt uses now. @type {string | null | undefined} */
  let liveText = null;
  /** The number of the only attempt that the charts show; 0 for all attempts. */
  let chosenAttempt = 0;
  /** The number of attempts that had ended when the history was last loaded, if the history can no longer change. */
  let finalAttempts = 0;
  let isPolling = false;

  const isRunning = () => job.status === "RUNNING";
  const endedAttempts = () => job.attempts.filter((attempt) => attempt.started_at && attempt.completed_at);
  const isOutdated = () => !job.array && !job.redacted && (isRunning() || endedAttempts().length !== finalAttempts);

  async function load() {
    const attempts = endedAttempts();
    const isFinal = !isRunning() && attempts.every((attempt) => now() - Date.parse(attempt.completed_at ?? "") > UPLOAD_DELAY_MS);
    const [found, live] = await Promise.all([
      ifAllowed(view.optional(`jobs/${id}/history`)),
      isRunning() ? view.get(`jobs/${id}`, { live: true }) : null,
    ]);

    histories = found?.items.filter((history) => history.memory_mb.length) ?? [];
    liveText = live?.summary?.live ? live.summary.used : null;
    finalAttempts = isFinal ? attempts.length : -1;
  }

  async function poll() {
    isPolling = isOutdated() && !view.signal.aborted;
    if (!isPolling) return;

    // After a failure the charts stay as they are. The job's own requests report the trouble.
    if (!document.hidden) await load().then(changed, () => undefined);
    setTimeout(poll, POLL_INTERVAL_MS);
  }

  function attemptChoice() {
    const options = [[0, "All attempts"], ...histories.map(({ attempt }) => [attempt, `Attempt ${attempt}`])];
    const onchange = (event) => {
      chosenAttempt = Number(event.target.value);
      changed();
    };
    return field("Charts of", select(options, chosenAttempt, { onchange }));
  }

  return {
    /** @param {Job} newest */
    follow(newest) {
      job = newest;
      if (!isPolling) poll();
    },

    text: () => (isRunning() ? liveText : null),

    draw() {
      if (!histories.length || job.redacted) return null;

      const chosen = histories.filter(({ attempt }) => attempt === chosenAttempt);
      const shown = chosen.length ? chosen : histories;
      const { figures, keys, period } = charts(job, shown);
      return el(
        "section.history",
        { key: "usage", "aria-label": "Resource usage" },
        el("div.charts", figures),
        el("div.filters", legend(keys), histories.length > 1 && attemptChoice()),
        gpuLanes(shown, period),
      );
    },
  };
}

/** The charts of some attempts, their common period and their legend. @param {Job} job @param {UsageHistory[]} histories */
function charts(job, histories) {
  const steps = histories.flatMap((history) => stepsOf(history, job));
  const marks = histories.flatMap((history) => marksOf(history, job));
  const times = marks.map(({ at }) => at);
  // An attempt whose machine died ends later than its history. The axis includes that gap.
  const period = { from: steps[0].from, to: Math.max(steps[steps.length - 1].to, ...times) };

  /** @param {"cores" | "memory_mb" | "gpu_percent" | "gpu_memory_mb"} key @param {Unit} unit @param {Partial<ChartOptions>} options */
  const figure = (title, key, unit, options) => {
    const values = histories.flatMap((history) => history.memory_mb.map((_, n) => history[key][n] ?? null));
    if (values.every((value) => value === null)) return null;

    const isPeak = unit === UNITS.mebibytes;
    const figure = isPeak ? `peak ${unit.write(Math.max(...values.map(Number)))}` : `mean ${unit.write(mean(values, steps))}`;
    const note = options.limit ? `${figure} of ${unit.write(options.limit.value)}` : figure;
    const series = [{ name: isPeak ? "Peak" : "Mean", tone: "busy", values }];
    return chart({ title, note, unit, shape: "area", period, steps, series, marks, ...options });
  };

  const limit = (name, value) => (value ? { name, value } : null);
  const cores = limit("Requested", job.spec?.resources.cpu_cores);
  const memory = limit("Requested", job.spec?.resources.memory_mb);
  const gpuMemory = limit("Installed", histories.at(-1)?.gpu_total_memory_mb);
  const figures = [
    figure("Cores", "cores", UNITS.decimal, { limit: cores, minTop: 1 }),
    figure("Memory", "memory_mb", UNITS.mebibytes, { limit: memory }),
    figure("GPU utilization", "gpu_percent", UNITS.percent, { minTop: 100 }),
    figure("GPU memory", "gpu_memory_mb", UNITS.mebibytes, { limit: gpuMemory }),
  ];

  const limitNames = [(cores ?? memory)?.name, gpuMemory && "GPU memory installed"].filter(Boolean);
  const markKeys = Object.entries(MARK_NAMES).map(([tone, name]) => ({ tone, name }));
  const keys = markKeys.filter(({ tone }) => marks.some((mark) => mark.tone === tone));
  if (limitNames.length) keys.unshift({ tone: "limit", name: limitNames.join(", or ") });
  return { figures, keys, period };
}

/** A lane for each GPU of a job that has several, because their mean hides an unused one. @param {UsageHistory[]} histories */
function gpuLanes(histories, /** @type {Period} */ period) {
  const length = Math.max(...histories.map(({ gpus, gpu_phases: phases }) => (phases.length ? gpus.length : 0)));
  if (length < 2) return null;

  // Another attempt may have other devices, so a lane stands for a position among the job's GPUs.
  const lane = (_, position) => {
    const holders = histories.filter(({ gpus }) => position < gpus.length);
    const name = [...new Set(holders.map(({ gpus }) => gpuName(gpus[position])))].join(", ");
    const bars = holders.flatMap(({ started_at: startedAt, duration_ms: durationMs, gpus, gpu_phases: phases }) => {
      const from = Date.parse(startedAt ?? "");
      return phaseBars({ from, to: from + durationMs, tone: "held" }, phases, gpus[position]);
    });
    return { key: String(position), name, label: name, kind: "part", note: "", bars };
  };
  return lanes({ label: "The utilization of each GPU", period, lanes: Array.from({ length }, lane), tones: GPU_TONES, noteHeading: "" });
}

/** @param {UsageHistory} history @param {Job} job @returns {Step[]} */
function stepsOf({ attempt, started_at: startedAt, step_ms: stepMs, duration_ms: durationMs, memory_mb: samples }, job) {
  const start = Date.parse(startedAt ?? "");
  return samples.map((_, n) => {
    const from = start + n * stepMs;
    const to = Math.max(from + 1, Math.min(from + stepMs, start + durationMs));
    return { from, to, name: job.attempts.length > 1 ? `${exact(from)}, attempt ${attempt}` : undefined };
  });
}

const MARK_NAMES = { attempt: "Attempt started", unsuccessful: "Attempt ended without success", checkpoint: "Checkpoint saved" };

/** @param {UsageHistory} history @param {Job} job @returns {Mark[]} */
function marksOf({ attempt: number, started_at: startedAt, checkpoints }, job) {
  const mark = (tone, time, name) => ({ tone, at: Date.parse(time), name: `${exact(time)}: ${name}` });
  // The history knows only the step in which a checkpoint was saved.
  const marks = checkpoints.map((time) => ({ tone: "checkpoint", at: Date.parse(time), name: "A checkpoint was saved." }));
  if (job.attempts.length > 1) marks.push(mark("attempt", startedAt, `attempt ${number} started`));

  const attempt = job.attempts.find((one) => one.number === number);
  if (attempt?.completed_at && attempt.status !== "COMPLETED") {
    marks.push(mark("unsuccessful", attempt.completed_at, attempt.result_text ?? `attempt ${number} ended`));
  }
  return marks;
}

/** The mean of the measured values, weighted by the length of their steps. @param {(number | null)[]} values @param {Step[]} steps */
function mean(values, steps) {
  let sum = 0;
  let duration = 0;
  for (const [n, { from, to }] of steps.entries()) {
    const value = values[n];
    if (value === null) continue;
    sum += value * (to - from);
    duration += to - from;
  }
  return sum / duration;
}
