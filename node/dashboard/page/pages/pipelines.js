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
import { wrong } from "./submit.js";
import { EXAMPLE, paramLines } from "./templates.js";
import { NOTIFY_TEXTS, notifyField, teamField } from "./users.js";

const PLACE = "hodei.pipeline";
/** More jobs are only listed. */
const MOST = 1000;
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
  const wantedFiles = view.query.get("tab") === "files" ? filesTab(view, "pipelines", id) : null;
  // The graph's layout depends on the width of the page.
  addEventListener("resize", () => view.reload(), { signal: view.signal });

  const tab = (word, query, current) => navLink(route.to(`pipelines/${id}`, query), word, current);
  view.keep(async () => {
    const pipeline = await view.get(`pipelines/${id}`);
    const files = pipeline.redacted ? null : wantedFiles;
    const [jobs] = await Promise.all([files ? null : view.get("jobs", { pipeline: id, summary: true, ...filter }), files?.load()]);
    const drawn = pipeline.job_count > MOST ? [] : (await view.get(`pipelines/${id}/jobs`, { limit: MOST })).items;
    view.title(pipeline.name);
    view.show(
      heading("Pipelines", pipeline.name, status(pipeline.status), action(pipeline)),
      pipeline.redacted && privateTo(owner(pipeline), pipeline.team, "parameters, output and files"),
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
      ]),
      graph(drawn, (status) => route.to(`pipelines/${id}`, { status })),
      !pipeline.redacted && pipeline.job_count > 0 && el("p", anchor(route.to("logs", { pipeline: id }), "Output of all jobs")),
      el(
        "nav.tabs",
        { "aria-label": "Parts of the pipeline" },
        tab("Jobs", {}, !files),
        !pipeline.redacted && tab("Files", { tab: "files" }, Boolean(files)),
      ),
      files?.draw(),
      jobs && [
        filters(statusFilter()),
        jobs.items.length
          ? jobTable(jobs.items)
          : filter.status || filter.cursor
            ? empty("No job of the pipeline is in this state.")
            : empty("The pipeline has no jobs.", "Add one with its ", code("pipeline_id"), "."),
        pager(jobs.next_cursor),
      ],
    );
  }, "job");
}
