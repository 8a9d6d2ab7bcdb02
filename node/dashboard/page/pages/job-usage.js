// What a running job uses, beside what it requested. The cluster keeps no history, so the charts begin when the page is opened.

import { count, el, size, svg } from "../lib/all.js";

const POLL_INTERVAL_MS = 2000;
const MAX_SAMPLES = 60;
const HEIGHT = 32;

/** @param {View} view @param {() => void} changed */
export function liveUsage(view, id, changed) {
  /** @type {Schema<"LiveUsage">[]} */
  let samples = [];
  let text = null;
  let attempt = 0;
  let isRunning = false;
  let isPolling = false;

  async function poll() {
    isPolling = isRunning && !view.signal.aborted;
    if (!isPolling) return;
    if (!document.hidden) await sample();
    setTimeout(poll, POLL_INTERVAL_MS);
  }

  async function sample() {
    const summary = await view.get(`jobs/${id}`, { live: true }).then(
      (job) => job.summary,
      () => null,
    );
    text = summary?.live ? summary.used : null;
    if (summary?.live) samples = [...samples, summary.live].slice(-MAX_SAMPLES);
    changed();
  }

  return {
    /** @param {Job} job */
    follow(job) {
      isRunning = job.status === "RUNNING" && !job.array && !job.redacted;
      if (job.attempts.length !== attempt) samples = [];
      attempt = job.attempts.length;
      if (!isPolling) poll();
    },
    text: () => (isRunning ? text : null),
    /** @param {Job} job */
    draw: (job) => isRunning && text !== null && el("div.sparks", { key: "usage" }, charts(samples, job.spec?.resources)),
  };
}

/** @param {Schema<"LiveUsage">[]} samples */
function charts(samples, requested) {
  const gpus = samples.at(-1)?.gpus ?? [];
  const ofGpus = (key) => samples.map((one) => one.gpus.reduce((sum, gpu) => sum + (gpu[key] ?? 0), 0));
  const reports = (key) => gpus.some((gpu) => gpu[key] !== null);
  const rounded = (value) => count(Math.round(value * 10) / 10);
  return [
    spark(
      "Cores",
      samples.map((one) => one.cpu_millis / 1000),
      requested?.cpu_cores,
      rounded,
    ),
    spark(
      "Memory",
      samples.map((one) => one.memory_mb),
      requested?.memory_mb,
      size,
    ),
    reports("utilization_percent") &&
      spark(
        "GPUs busy",
        ofGpus("utilization_percent").map((sum) => sum / 100),
        gpus.length,
        rounded,
      ),
    reports("memory_mb") && spark("GPU memory", ofGpus("memory_mb"), ofGpus("total_memory_mb").at(-1), size),
  ];
}

/** A bar for each value, with the newest on the right, and a line at what was requested. */
function spark(name, values, requested, write) {
  const top = Math.max(requested || 1, ...values) * 1.1;
  const level = (value) => HEIGHT - (value / top) * HEIGHT;
  const caption = write(values.at(-1)) + (requested ? ` of ${write(requested)}` : "");
  const bars = values.map((value, n) =>
    svg("rect", { x: MAX_SAMPLES - values.length + n, y: level(value), width: 0.8, height: HEIGHT - level(value) }),
  );
  return el(
    "figure",
    el("figcaption", el("span.quiet", name), el("span.num", caption)),
    svg(
      "svg",
      { viewBox: `0 0 ${MAX_SAMPLES} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      bars,
      requested > 0 && svg("line", { x2: MAX_SAMPLES, y1: level(requested), y2: level(requested) }),
    ),
  );
}
