// The list of jobs. Its filters are in the address.

import {
  ago,
  anchor,
  ask,
  attempt,
  button,
  code,
  el,
  empty,
  ended,
  filterChoice,
  filtered,
  filterField,
  filters,
  head,
  hoursAgo,
  jobName,
  link,
  may,
  mayRerunJobs,
  notice,
  pager,
  plural,
  post,
  progress,
  route,
  session,
  short,
  sinceField,
  stateOf,
  status,
  table,
  tags,
  timeLeft,
  took,
  who,
  withoutRepeats,
} from "../lib/all.js";

/** @type {[string, string][]} */
export const GROUPS = [
  ["All", ""],
  ["Pending", "PENDING,SCHEDULED"],
  ["Held", "HELD"],
  ["Running", "RUNNING"],
  ["Failed", "FAILED,TIMEOUT"],
  ["Succeeded", "COMPLETED"],
  ["Cancelled", "CANCELLED"],
];

export const jobLink = (id) => route.to(`jobs/${id}`);

/** @param {Job} job */
export function host({ status, execution, summary }) {
  const worker = status !== "PENDING" && status !== "HELD" && execution?.worker_id;
  return worker ? link("workers", worker, summary?.host ?? undefined) : summary?.host;
}

/** It keeps counting between two answers. @param {Job} job */
export const duration = ({ summary, started_at, completed_at }) =>
  typeof summary?.duration_ms === "number" ? took(started_at, completed_at) : null;

export const statusFilter = (groups = GROUPS) => filterChoice("Status", "status", groups);

export const repeatsFilter = () =>
  filterChoice("Frequent schedules", "repeats", [
    ["Hide repeats", ""],
    ["Show repeats", "show"],
  ]);

/** @param {"jobs" | "pipelines"} list */
export function cancelButton(list, id, name) {
  const noun = list === "jobs" ? "job" : "pipeline";
  return button("Cancel", async () => {
    if (!(await ask(`Cancel the ${noun} “${name}”?`, `Cancel the ${noun}`, `Keep the ${noun}`))) return;

    await attempt(async () => {
      await post(`${list}/${id}/cancel`);
      return `The ${noun} “${name}” is being cancelled`;
    });
  });
}

/** @param {"jobs" | "pipelines"} list @param {() => Promise<boolean>} isConfirmed */
export const startRetry = (list, id, isConfirmed, changes = {}) =>
  attempt(async () => {
    if (!(await isConfirmed())) return;

    const retry = /** @type {any} */ (await post(`${list}/${id}/retry`, changes));
    route.go(`${list}/${retry.id}`);
    if (retry.warnings?.length) notice(retry.warnings.join("\n"), "bad");
  });

export const retryButton = (list, id, isConfirmed) => button("Retry", () => startRetry(list, id, isConfirmed), { class: "primary" });

/** @param {View} view */
export function jobs(view) {
  const filter = Object.fromEntries(view.query);
  const chosen = new Set();
  /** @type {Schema<"Page_Job"> & { problem?: string }} */
  let page = { items: [], next_cursor: null };

  const load = async () => {
    const { hours, name_contains: part, ...query } = filter;
    delete query.repeats;
    const search = (name) => filtered(withoutRepeats(view, "jobs", { ...query, ...name, since: hoursAgo(hours), summary: true }));
    page = await search(part && { name_contains: part });
    // Nodes before 0.7.0 find only whole names.
    if (part && page.problem) page = await search({ name: part });
    draw();
  };

  const draw = () => {
    const there = new Set(page.items.map((job) => job.id));
    for (const id of chosen) if (!there.has(id)) chosen.delete(id);
    view.show(
      head("Jobs", null, actions(page.items, chosen, draw)),
      filters(
        statusFilter(),
        filterChoice("Whose", "user", [
          ["Anyone's", ""],
          ["Mine", session.caller.id],
        ]),
        filterField(filter.name ? "name" : "name_contains", { "data-key": "/" }, "name"),
        filterField("label", { placeholder: "team=ci" }),
        filterField("worker", { class: "wide" }),
        filterField("pipeline", { class: "wide" }),
        sinceField("submitted"),
        repeatsFilter(),
      ),
      list(),
      pager(page.next_cursor),
    );
  };

  const list = () => {
    if (page.items.length) return jobTable(page.items, chosen, draw);
    if (page.problem) return empty("No job can match these filters.", page.problem);
    if (page.next_cursor) return empty("No job on this page matches the filters.", "Older jobs are on the next page.");
    return Object.keys(filter).length
      ? empty("No job matches these filters.", anchor(route.to("jobs"), "Show all jobs"))
      : empty(
          "There are no jobs yet.",
          anchor(route.to("submit"), "Submit the first one"),
          " or run ",
          code("hodei-node job run -- echo hello"),
        );
  };

  view.keep(load, "job");
}

/** @param {Job[]} listed @param {Set<string>} chosen */
function actions(listed, chosen, draw) {
  if (!may("user")) return null;
  const [selected, retried] = [listed.filter((job) => chosen.has(job.id)), new Set(listed.map((job) => job.retry_of))];
  const live = selected.filter((job) => !ended(job.status));
  // What has succeeded cannot be retried. Of a job and its retries, only the newest one knows what is left.
  const over = selected.filter((job) => ended(job.status) && job.status !== "COMPLETED" && job.runs_alone && !retried.has(job.id));
  const each = (some, send, done) =>
    attempt(async () => {
      const answers = await Promise.allSettled(some.map((job) => send(job.id)));
      const failed = /** @type {any} */ (answers.filter((answer) => answer.status === "rejected"));
      chosen.clear();
      draw();
      if (failed.length) throw new Error(`${plural(failed.length, "job")} of ${some.length} not ${done}: ${failed[0].reason.message}`);
      return `${plural(some.length, "job")} ${done}`;
    });

  const cancel = async () => {
    const jobs = plural(live.length, "job");
    if (await ask(`Cancel ${jobs}?`, `Cancel ${jobs}`, `Keep ${jobs}`)) await each(live, (id) => post(`jobs/${id}/cancel`), "cancelled");
  };

  // A retry depends on the newest retries of its dependencies, so these come first.
  let last = Promise.resolve();
  const inTurn = (id) =>
    (last = last
      .catch(() => {})
      .then(() => post(`jobs/${id}/retry`))
      .then(() => {}));
  const retry = () =>
    attempt(async () => {
      if (await mayRerunJobs(over, "Retry")) await each(over.toReversed(), inTurn, "started again");
    });
  const one = (word, { length }, run) => button(length ? `${word} ${length}` : word, run, { disabled: !length });
  return [one("Cancel", live, cancel), one("Retry", over, retry)];
}

/** `chosen` has the selected jobs, if jobs can be selected. */
export function jobTable(/** @type {Job[]} */ items, chosen = /** @type {any} */ (null), draw = chosen) {
  const box = (checked, label, onchange) => el("input", { type: "checkbox", checked, "aria-label": label, onchange });
  const choose = (jobs) => (event) => {
    for (const { id } of jobs) chosen[event.target.checked ? "add" : "delete"](id);
    draw();
  };
  const all = chosen && box(chosen.size === items.length, "Select all", choose(items));
  const columns = [
    [all, "box", "optional"],
    "Status.state",
    "Job.main",
    "Submitted.num.wide",
    "Duration.num.wide",
    "Left.num.wide.optional",
    "Requested.wide.optional",
    "Used.wide.optional",
    "Host.wide",
    "By.wide",
    "Id.wide.id",
  ];
  return table("Jobs", columns, items, "id", (job) => [
    chosen && box(chosen.has(job.id), `Select ${jobName(job)}`, choose([job])),
    status(stateOf(job)),
    [
      link("jobs", job.id, jobName(job), "name"),
      " ",
      tags(job.labels, (name, value) => route.to("jobs", { label: `${name}=${value}` })),
      job.array && progress(job),
      job.summary?.reason && el("small", { class: job.summary.fits_nothing && "bad" }, job.summary.reason),
      el("small.narrow", ago(job.created_at)),
    ],
    ago(job.created_at),
    duration(job) ?? "–",
    timeLeft(job.times_out_at),
    job.summary?.requested,
    job.summary?.used,
    host(job) ?? "–",
    who(job, "submitted_by"),
    el("span", { title: job.id }, short(job.id)),
  ]);
}
