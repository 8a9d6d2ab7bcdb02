// Pipelines: jobs that wait for each other, or named groups of jobs.

import {
  ago,
  anchor,
  button,
  code,
  count,
  el,
  empty,
  ended,
  facts,
  filterChoice,
  filtered,
  filterField,
  filters,
  head,
  heading,
  link,
  may,
  mayRetryPipeline,
  navLink,
  pager,
  plural,
  post,
  privateTo,
  route,
  session,
  short,
  show,
  status,
  table,
  tags,
  textarea,
  took,
  who,
  withoutRepeats,
} from "../lib/all.js";
import { filesTab } from "./files.js";
import { graph } from "./graph.js";
import { cancelButton, jobTable, repeatsFilter, retryButton, statusFilter } from "./jobs.js";
import { firstFailure } from "./pipeline-failure.js";
import { pipelineTimeline } from "./pipeline-timeline.js";
import { wrong } from "./submit.js";
import { EXAMPLE, paramLines } from "./templates.js";
import { NOTIFY_TEXTS, notifyField, teamField } from "./users.js";

const PLACE = "hodei.pipeline";
/** More jobs are only listed. */
const MOST = 1000;
/** The least width in pixels of a failure beside the graph, with their gap. style.css has the same. */
const FAILURE_WIDTH = 440;
const owner = (pipeline) => who(pipeline, "created_by");

/** @type {[string, string][]} */
const GROUPS = [
  ["All", ""],
  ["Created", "CREATED"],
  ["Active", "ACTIVE"],
  ["Failed", "FAILED"],
  ["Succeeded", "COMPLETED"],
  ["Cancelled", "CANCELLED"],
];

/** @param {View} view */
export function pipelines(view) {
  const form = runForm(view);
  const { name, label, status, owner, cursor } = Object.fromEntries(view.query);
  const query = { name: name && `*${name}*`, label, status, owner, cursor };

  const list = (page) => {
    if (page.items.length) return pipelineTable(page.items);
    if (page.problem) return empty("No pipeline can match these filters.", page.problem);
    if (page.next_cursor) return empty("No pipeline on this page matches the filters.", "Older pipelines are on the next page.");
    return Object.values(query).some(Boolean)
      ? empty("No pipeline matches these filters.", anchor(route.to("pipelines"), "Show all pipelines"))
      : empty("There are no pipelines yet.", "Run a file with jobs that depend on each other.");
  };

  view.keep(async () => {
    const page = await filtered(withoutRepeats(view, "pipelines", query));
    view.show(
      head("Pipelines"),
      may("user") && el("div", { mount: form }),
      filters(
        statusFilter(GROUPS),
        filterChoice("Whose", "owner", [
          ["Anyone's", ""],
          ["Mine", session.caller.id],
        ]),
        filterField("name", { "data-key": "/" }),
        filterField("label", { placeholder: "branch=main" }),
        repeatsFilter(),
      ),
      list(page),
      pager(page.next_cursor),
    );
  }, "job");
}

const labelFilter = (name, value) => route.to("pipelines", { label: `${name}=${value}` });

/** @param {Schema<"Pipeline">[]} pipelines */
const pipelineTable = (pipelines) =>
  table(
    "Pipelines",
    ["Status.state", "Pipeline.main", "Jobs.num.wide", "Started.num", "Duration.num.wide", "By.wide", "Id.wide.id"],
    pipelines,
    "id",
    (pipeline) => [
      status(pipeline.status),
      [
        link("pipelines", pipeline.id, pipeline.name, "name"),
        " ",
        tags(pipeline.labels, labelFilter),
        pipeline.description && el("small", pipeline.description),
      ],
      count(pipeline.job_count),
      ago(pipeline.started_at),
      took(pipeline.started_at, pipeline.completed_at),
      owner(pipeline),
      el("span", { title: pipeline.id }, short(pipeline.id)),
    ],
  );

/** @param {View} view */
function runForm(view) {
  const file = textarea({
    id: "file",
    value: localStorage.getItem(PLACE) || EXAMPLE,
    oninput: () => localStorage.setItem(PLACE, file.value),
  });
  const params = paramLines();
  const team = teamField(view);
  const notify = notifyField(view);
  const said = el("div", { role: "status" });
  const send = async (path, done) => {
    try {
      done(await post(path, { file: file.value, params: params.values(), team: team.value(), notify: notify.value() }));
    } catch (failure) {
      show(said, wrong(failure, file.value));
    }
  };
  return el(
    "details.panel.run",
    el("summary", "Run a pipeline file"),
    el(
      "div.writing",
      el("div", el("label", { for: "file" }, "File in TOML, YAML or JSON"), file),
      el(
        "div",
        params.element,
        filters(team.element, notify.element),
        el(
          "div.actions",
          button("Check", () =>
            send("pipelines/check", ({ jobs, warnings }) =>
              show(
                said,
                el("p.strong", status("COMPLETED", `The file is valid: ${plural(jobs, "job")}`)),
                warnings?.map((it) => el("p", it)),
              ),
            ),
          ),
          button("Run", () => send("pipelines/run", ({ id }) => route.go(`pipelines/${id}`)), { class: "primary" }),
        ),
        said,
      ),
    ),
  );
}

/** @param {Schema<"Pipeline">} pipeline */
function action(pipeline) {
  if (!may("user") || pipeline.redacted || !pipeline.job_count) return null;
  if (!ended(pipeline.status)) return cancelButton("pipelines", pipeline.id, pipeline.name);

  const canRetry = pipeline.status !== "COMPLETED" && pipeline.has_file && pipeline.completed_at;
  return canRetry && retryButton("pipelines", pipeline.id, () => mayRetryPipeline(pipeline));
}

/** @param {View} view */
export function pipeline(view) {
  const id = view.path[1];
  const filter = { status: view.query.get("status"), cursor: view.query.get("cursor") };
  const files = filesTab(view, "pipelines", id);
  const failure = firstFailure(view, () => draw());
  /** @type {Schema<"Pipeline">} */
  let pipeline;
  /** The jobs with their dependencies; empty if there are too many. @type {PipelineJob[]} */
  let nodes = [];
  /** The jobs of the list or of the timeline. @type {Schema<"Page_Job">} */
  let jobs = { items: [], next_cursor: null };

  /** The tabs that a pipeline has, by their names in the address. @param {Schema<"Pipeline">} pipeline */
  const tabsOf = ({ job_count: size, redacted }) => ({
    jobs: "Jobs",
    ...(size > 0 && size <= MOST && { timeline: "Timeline" }),
    ...(!redacted && { files: "Files" }),
  });
  const shownTab = (pipeline) => Object.keys(tabsOf(pipeline)).find((tab) => tab === view.query.get("tab")) ?? "jobs";

  const load = async () => {
    const found = await view.get(`pipelines/${id}`);
    const tab = shownTab(found);
    const query = tab === "timeline" ? { limit: MOST } : { summary: true, ...filter };
    const [listed, drawn] = await Promise.all([
      tab === "files" ? jobs : view.get("jobs", { pipeline: id, ...query }),
      found.job_count > MOST ? null : view.get(`pipelines/${id}/jobs`, { limit: MOST }),
      tab === "files" && files.load(),
    ]);

    [pipeline, jobs, nodes] = [found, listed, drawn?.items ?? []];
    failure.update(pipeline.redacted ? [] : nodes);
    view.title(pipeline.name);
    draw();
  };

  const draw = () => {
    const shown = shownTab(pipeline);
    const tabLink = ([tab, word]) => navLink(route.to(`pipelines/${id}`, tab === "jobs" ? {} : { tab }), word, tab === shown);
    const withStatus = (status) => route.to(`pipelines/${id}`, { status });
    const failed = failure.draw(withStatus("FAILED,TIMEOUT"));

    view.show(
      heading("Pipelines", pipeline.name, status(pipeline.status), action(pipeline)),
      pipeline.redacted && privateTo(owner(pipeline), pipeline.team, "parameters, output and files"),
      summary(pipeline),
      el("div.outcome", graph(nodes, withStatus, failed ? FAILURE_WIDTH : 0), failed),
      !pipeline.redacted && pipeline.job_count > 0 && el("p", anchor(route.to("logs", { pipeline: id }), "Output of all jobs")),
      el("nav.tabs", { "aria-label": "Parts of the pipeline" }, Object.entries(tabsOf(pipeline)).map(tabLink)),
      shown === "files" && files.draw(),
      shown === "timeline" && pipelineTimeline(pipeline, nodes, jobs.items),
      shown === "jobs" && [filters(statusFilter()), jobList(jobs.items, filter), pager(jobs.next_cursor)],
    );
  };

  // The graph's layout depends on the width of the page.
  addEventListener("resize", () => pipeline && draw(), { signal: view.signal });
  view.keep(load, "job");
}

/** @param {Schema<"Pipeline">} pipeline */
const summary = (pipeline) =>
  facts([
    ["About", pipeline.description],
    ["Jobs", count(pipeline.job_count)],
    ["Created", ago(pipeline.created_at)],
    ["Duration", took(pipeline.started_at, pipeline.completed_at)],
    ["By", owner(pipeline)],
    ["Team", pipeline.team],
    ["Notifies", NOTIFY_TEXTS[pipeline.notify ?? ""]],
    [pipeline.waits_for_limits ? "Waits for the limits" : "Limits", pipeline.limits.join(", ")],
    ["Parameters", tags(pipeline.params)],
    ["Labels", tags(pipeline.labels, labelFilter)],
    ["Template", pipeline.template && link("templates", pipeline.template, pipeline.template)],
    ["Schedule", pipeline.schedule && link("schedules", pipeline.schedule, pipeline.schedule)],
    ["Warnings", pipeline.warnings?.map((warning) => el("div", warning))],
    ["Changed", pipeline.changed ? "by a retry with other files" : null],
    ["Runs again", pipeline.retry_of_pipeline_id && link("pipelines", pipeline.retry_of_pipeline_id)],
    ["Id", code(pipeline.id)],
  ]);

/** @param {Job[]} jobs */
function jobList(jobs, filter) {
  if (jobs.length) return jobTable(jobs);
  if (filter.status || filter.cursor) return empty("No job of the pipeline is in this state.");
  return empty("The pipeline has no jobs.", "Add one with its ", code("pipeline_id"), ".");
}
