// The end of the log of a pipeline's first failed job, which usually says why the pipeline has failed.

import { anchor, bare, el, link, plural, reason, route, status } from "../lib/all.js";
import { carry, draw } from "../log/ansi.js";
import { wholeLines } from "./logs.js";

const SHOWN_LINES = 12;
/** A line may have many entries, such as the frames of a progress bar. */
const FETCHED_ENTRIES = 100;
const MAX_LINE_CHARACTERS = 1000;

/** The log of a job, or of the first failed task of an array. @typedef {{ task?: Schema<"Task">, lines: Line[], note?: string }} LogEnd */

/** @param {PipelineJob} job */
const hasFailed = (job) => ["FAILED", "TIMEOUT"].includes(job.status) && !job.allowed_failure;

/** The page does not wait for the log, because the node that has it may be away. @param {View} view @param {() => void} changed */
export function firstFailure(view, changed) {
  /** The failed jobs, in the order of their ends. @type {PipelineJob[]} */
  let failed = [];
  /** @type {Map<string, LogEnd>} */
  const logs = new Map();
  /** The jobs whose log is being loaded, or was loaded successfully. @type {Set<string>} */
  const requested = new Set();

  /** @param {PipelineJob} job */
  async function load(job) {
    requested.add(job.id);
    try {
      logs.set(job.id, await loadLogEnd(view, job));
    } catch (failure) {
      logs.set(job.id, { lines: [], note: `The log cannot be read now. ${failure.message}` });
      requested.delete(job.id);
    }
    changed();
  }

  return {
    /** @param {PipelineJob[]} jobs */
    update(jobs) {
      failed = jobs.filter(hasFailed).toSorted((a, b) => Date.parse(a.completed_at ?? "") - Date.parse(b.completed_at ?? ""));
      if (failed.length && !requested.has(failed[0].id)) load(failed[0]);
    },

    /** `allFailed` is the address of the list of failed jobs. @param {string} allFailed */
    draw(allFailed) {
      if (!failed.length) return null;

      const [job, ...others] = failed;
      const { task, lines, note } = logs.get(job.id) ?? { lines: [], note: "Reading the log…" };
      const id = task?.job_id ?? job.id;
      const name = (job.name ?? "The job") + (task ? `[${task.number}]` : "");
      return el(
        "section.failure",
        { "aria-label": "First failure" },
        el("header", status(job.status, link("jobs", id, name, "name")), el("span.quiet", reason((task ?? job).reason))),
        lines.length ? el("pre", { tabindex: 0 }, el("div", painted(lines))) : el("p.quiet", note ?? "It wrote no output."),
        el(
          "footer",
          lines.length > 0 && anchor(route.to(`jobs/${id}`, { tab: "log" }), "Whole log"),
          others.length > 0 && anchor(allFailed, plural(others.length, "later failure")),
        ),
      );
    },
  };
}

/** @param {View} view @param {PipelineJob} job @returns {Promise<LogEnd>} */
async function loadLogEnd(view, job) {
  const task = job.array ? (await view.get(`jobs/${job.id}/tasks`, { status: "FAILED,TIMEOUT", limit: 1 })).items[0] : undefined;
  const id = job.array ? task?.job_id : job.id;
  if (!id) return { task, lines: [], note: "No log is available." };

  const execution = /** @type {string} */ (`exec_${bare(id)}`);
  const page = await view.optional(`executions/${execution}/logs/lines`, { tail: FETCHED_ENTRIES, limit: FETCHED_ENTRIES });
  return { task, lines: wholeLines(page?.items ?? [], { isSearch: false }) };
}

/** The last lines, in the colours that the lines before them have left. @param {Line[]} lines */
function painted(lines) {
  let colours = [];
  const rows = [];
  for (const [n, { line, stream }] of lines.entries()) {
    const text = line.length > MAX_LINE_CHARACTERS ? `${line.slice(0, MAX_LINE_CHARACTERS)}…` : line;
    if (n >= lines.length - SHOWN_LINES) rows.push(el("div", stream === "gap" ? "Lines are missing here." : draw(text, colours)));
    colours = carry(colours, line);
  }
  return rows;
}
