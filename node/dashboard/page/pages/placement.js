// Why a job waits, or why it runs where it does.

import { count, el, empty, facts, link, money, plural, pool, shape, span, start, startAgent, table, verdict } from "../lib/all.js";
import { awaitsDecision } from "./job-mark.js";

const SHAPE = {
  fits: "AVAILABLE",
  avoided: "AVAILABLE",
  unheard: "CONNECTING",
  no_room: "BUSY",
  set_aside: "SET_ASIDE",
  lacking: "LACKING",
  takes_none: "DRAINING",
};
// From 10,000 on, the server stops counting.
const MOST = 10_000;

/** @param {Explanation | null} told @param {Job} job */
export function placement(told, job) {
  if (!told) return null;
  if (awaitsDecision(job)) return empty("The job is held.", "Start runs it. An approval or a rejection ends it without running it.");
  if (job.status === "HELD") return empty("The job is held.", "It joins the queue when somebody starts it.");
  if (told.standing !== "pending") return chosen(job.attempts.at(-1));
  const ahead = typeof told.ahead !== "number" ? null : told.ahead >= MOST ? `${count(MOST)} jobs or more` : plural(told.ahead, "job");
  const hasNoTimeouts = told.blocker === "no_room" && told.workers.every((worker) => !worker.free_by);
  const caveat = told.start?.kind === "expected" && hasNoTimeouts ? "; only a guess: jobs in its way have no timeout" : "";
  return [
    el(
      "p.lead",
      told.blocker ? "Pending: " : "It starts now: ",
      el("strong", told.blocker_text, told.open && ` (${count(told.open)})`),
      ".",
    ),
    told.note && el("p", told.note),
    told.overdue && el("p", "The job is overdue. Overdue jobs go before all shares, the oldest first."),
    told.making && el("p", `${told.making.provider} is creating a worker for it${told.making.message ? `: ${told.making.message}` : ""}.`),
    facts([
      [
        "Limit",
        told.limit && (told.limit.reason ?? `${told.limit.name}: ${count(told.limit.now)} of ${plural(told.limit.running ?? 0, "job")}`),
      ],
      ["Ahead in the queue", ahead],
      ["Expected start", start(told.start) + caveat],
      ["Estimated duration", told.estimated_duration_ms != null && span(told.estimated_duration_ms)],
      ["Estimated cost", told.estimated_cost != null && money(told.estimated_cost)],
    ]),
    told.backfill_timeout && el("p", "With ", el("code", `--timeout ${told.backfill_timeout}`), " or less, it would start now."),
    !told.heard && el("p.quiet", "The leader was not reached. Only the leader knows which workers it has heard from lately."),
    told.workers.length ? workers(told) : !job.redacted && empty("There is no worker.", startAgent()),
    told.pools.length > 0 &&
      table("Pools", ["Pool", "Can provision workers for it.main"], told.pools, "pool", (one) => [one.pool, pool(one)]),
  ];
}

/** @param {Explanation} told */
function workers(told) {
  return [
    table("Workers", ["Worker", "Verdict.main"], told.workers, "worker_id", (worker) => [
      el("span.status", shape(SHAPE[worker.verdict] ?? "CANCELLED"), link("workers", worker.worker_id, worker.hostname || undefined)),
      verdict(worker),
    ]),
    told.workers_left_off > 0 && el("p.quiet", `and ${plural(told.workers_left_off, "more worker")}`),
  ];
}

/** @param {Attempt | undefined} attempt */
function chosen(attempt) {
  const choice = attempt?.choice;
  if (!choice) return attempt ? empty("Nothing is known about the choice of its worker.") : empty("It ended before a worker was chosen.");
  const { candidates } = choice;
  return el("p.lead", candidates > 1 ? `Hodei chose the best of ${count(candidates)} suitable workers.` : "Only one worker was suitable.");
}
