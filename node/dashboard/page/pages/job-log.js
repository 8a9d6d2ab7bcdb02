// The log on a job's page: that of the newest attempt, or of the one that the address names.

import { bare, el, empty, ended, follow, plural, reason, route } from "../lib/all.js";
import { Viewer } from "../log/viewer.js";

const TAIL = 300;
/** The first lines of a stream usually arrive within this time. */
const FIRST_LINES_MS = 500;

const hasBegun = (attempt) => attempt.started_at || attempt.completed_at;

/** @param {View} view */
export function jobLog(view, id) {
  const element = el("div.fill");
  const fixed = Number(view.query.get("attempt")) || null;
  const [from, to] = (view.query.get("line") ?? "").split("-").map(Number);
  let marked = from ? /** @type {[number, number]} */ ([from - 1, (to || from) - 1]) : null;
  let shown = 0;
  /** Whether all that will ever be written is here. */
  let over = false;
  /** Whether the server has told what there is. */
  let known = false;
  let trouble = "";
  /** What a direct read of each running attempt has found; null while it is under way. @type {Map<number, { problem?: string } | null>} */
  const probes = new Map();
  /** @type {Job | null} */
  let job = null;
  /** @type {Viewer | null} */
  let viewer = null;

  const choice = el("select", {
    "aria-label": "Attempt",
    hidden: true,
    onchange: (event) => route.open(route.to(`jobs/${id}`, { tab: "log", attempt: event.target.value })),
  });

  const open = (attempt) => {
    if (shown === attempt) return;
    shown = attempt;
    viewer = new Viewer({ execution: `exec_${bare(id)}_${attempt}`, attempt, signal: view.signal, marked, attempts: choice });
    marked = null;
    element.replaceChildren(viewer.element);
  };

  const explain = () => {
    const attempt = job?.attempts.find(({ number }) => number === shown);
    const needsProbe = known && attempt?.started_at && !attempt.completed_at && !viewer?.lines.total;
    if (needsProbe && !probes.has(shown)) probe(attempt);

    const problem = trouble || (needsProbe && probes.get(shown)?.problem) || "";
    const isReading = !known || (needsProbe && !probes.get(shown));
    const why = problem ? empty("The log cannot be read now.", problem) : !isReading || !attempt ? nothing(job, attempt, over) : null;
    if (viewer) viewer.explain(why, problem || (isReading ? "Reading…" : ""));
    else element.replaceChildren(...[why].filter(Boolean));
  };

  /** A silent stream proves no empty log: it may wait for a node that is down. A direct read does not wait. @param {Attempt} attempt */
  const probe = async ({ id, number }) => {
    const isStillEmpty = () => shown === number && !viewer?.lines.total && !view.signal.aborted;
    probes.set(number, null);
    await new Promise((resolve) => setTimeout(resolve, FIRST_LINES_MS));
    if (!isStillEmpty()) return;

    try {
      const { items } = await view.get(`executions/${id}/logs/lines`, { tail: TAIL, limit: 1000 });
      if (isStillEmpty()) viewer?.receive(items);
      probes.set(number, {});
    } catch (failure) {
      probes.set(number, { problem: failure.message });
    }
    explain();
  };

  const receive = (message) => {
    const data = JSON.parse(message.data);
    if (message.event === "job" || message.event === "done") view.reload();
    // Without an id, there is more to come.
    if (message.event === "done" && message.id) {
      over = true;
      viewer?.say(ending(data));
      explain();
    }
    if (message.event !== "message") return;
    const attempt = Number(message.id.split(".")[0]);
    if (attempt > shown) open(attempt);
    if (attempt !== shown || !viewer) return;

    const wasEmpty = !viewer.lines.total;
    viewer.receive([data].flat());
    if (wasEmpty) explain();
  };

  // Without a stream, new lines are asked for.
  const poll = async () => {
    const now = await view.get(`jobs/${id}`);
    view.reload();
    const newest = now.attempts.findLast(hasBegun);
    const attempt = fixed ? now.attempts.find(({ number }) => number === fixed) : newest;
    if (!attempt) return void (over = ended(now.status));
    open(attempt.number);
    const { lines } = /** @type {Viewer} */ (viewer);
    for (let more = true; more;) {
      const range = lines.total ? { from: lines.total + 1, limit: 1000 } : { tail: TAIL, limit: 1000 };
      const page = await view.get(`executions/${attempt.id}/logs/lines`, range);
      viewer?.receive(page.items);
      more = Boolean(page.next_cursor) && page.items.length > 0;
    }
    if (!attempt.completed_at || !(fixed || ended(now.status))) return;
    over = true;
    viewer?.say(ending({ lost: attempt.log_lost, exit_code: attempt.exit_code, complete: true }));
    explain();
  };

  return {
    element,

    /** @param {Job} known */
    update(known) {
      job = known;
      if (job.redacted) return;
      const { attempts } = job;
      // An attempt that has not started yet leaves the one before in view.
      const newest = attempts.findLast(hasBegun)?.number ?? 0;
      if (!fixed && newest > shown) open(newest);
      choice.hidden = attempts.length < 2;
      choice.replaceChildren(...attempts.map(({ number }) => el("option", { value: number }, `Attempt ${number} of ${attempts.length}`)));
      choice.value = String(shown || attempts.length);
      viewer?.begin(attempts.find(({ number }) => number === shown)?.started_at ?? null);
      explain();
    },

    async follow() {
      if (fixed) open(fixed);
      const log = fixed ? `executions/exec_${bare(id)}_${fixed}` : `jobs/${id}`;
      await follow({
        path: () => `${log}/logs/stream?batch=true&tail=${TAIL}`,
        signal: view.signal,
        onMessage: receive,
        ended: () => over,
        poll,
        failed(failure) {
          trouble = failure?.message ?? "";
          known ||= !failure;
          explain();
        },
      });
    },
  };
}

/** @param {Job | null} job @param {Attempt | undefined} attempt */
function nothing(job, attempt, over) {
  if (!job) return null;
  if (attempt?.completed_at && (over || attempt.log_count === 0)) return empty("It wrote no output.", reason(attempt.reason));
  if (attempt?.completed_at) return null;
  if (attempt?.started_at) return empty("There is no output yet.", "New lines appear here by themselves.");
  return ended(job.status)
    ? empty("The job never started.", reason(job.reason))
    : empty("The job has not started.", "Its output appears here by itself.");
}

function ending({ lost, complete, exit_code: code }) {
  return [
    code == null ? "" : `exit code ${code}`,
    lost ? `${plural(lost, "line")} lost` : "",
    complete === false ? "the end is missing" : "",
  ]
    .filter(Boolean)
    .join(" · ");
}
