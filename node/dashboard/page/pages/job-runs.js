// The table of a job's attempts, or of an array's tasks.

import { ago, anchor, el, link, reason, status, table, took } from "../lib/all.js";

/** @param {Attempt} attempt */
const imageNote = ({ image_digest: digest, pull_error: error }) =>
  digest && el("small", { title: digest }, `image ${digest.slice(0, 19)}${error ? `, the engine's copy: ${error}` : ""}`);

/**
 * @template {Attempt | Schema<"Task">} Run
 * @param {string} noun
 * @param {Run[]} runs
 * @param {(run: Run) => string | false | null | undefined} logAddress
 * @param {{ heading: any, cell: (run: Run) => Child }[]} results the columns for what the runs have produced
 */
export function runTable(noun, runs, logAddress, results) {
  const headings = results.map(({ heading }) => heading);
  const columns = [[noun, "num"], "Status", ...headings, "Worker.wide", "Started.num.wide", "Duration.num", "End.main", "Log"];

  return table(`${noun}s`, columns, runs, "number", (/** @type {any} */ run) => {
    const href = logAddress(run);
    return [
      href ? anchor(href, run.number, "name") : run.number,
      status(run.status, run.reason?.kind === "taken_back" ? "Evicted" : undefined),
      ...results.map(({ cell }) => cell(run)),
      run.worker_id && link("workers", run.worker_id, run.hostname),
      ago(run.started_at),
      took(run.started_at, run.completed_at),
      [reason(run.reason), run.entry && el("small", `entry: ${run.entry}`), imageNote(run)],
      href && anchor(href, "Log"),
    ];
  });
}
