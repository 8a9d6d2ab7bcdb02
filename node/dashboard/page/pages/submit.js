// A job file, checked by the server while somebody types.

import { bare, button, choice, el, head, may, plural, post, route, session, status, textarea, verdict, who } from "../lib/all.js";
import { given } from "../lib/command-line.js";
import { jobLink } from "./jobs.js";
import { teamField } from "./users.js";

const PLACE = "hodei.draft";

const EXAMPLES = {
  Script: `name = "hello"
timeout = "10m"

[command.script]
content = """
echo "Hello from $(hostname)"
"""
`,
  Program: `name = "build"

[command.shell]
cmd = "make"
args = ["-j4", "test"]

[resources]
cpu_cores = 4
memory_mb = "8GiB"
`,
  Retries: `name = "flaky"
timeout = "1h"

[command.script]
content = "./fetch-everything"

[retry]
failure = 3
backoff_initial = "10s"

[[constraints]]
attribute = "label.zone"
operator = "="
value = "a"
`,
};

/** @param {View} view */
export function submit(view) {
  const from = view.query.get("from");
  let timer = 0;
  let newest = 0;
  /** @type {any} */
  let checked = null;
  /** What a changed job has beside its file. */
  let beside = /** @type {Record<string, any>} */ ({});
  /** The owner of the changed job, if that is another user. */
  let otherOwner = "";
  const team = teamField(view, () => void check());
  const body = () => ({ file: editor.value, team: team.value(), ...beside });

  const editor = textarea({
    id: "file",
    autocapitalize: "off",
    "data-key": "/",
    "aria-describedby": "verdict",
    oninput: () => {
      if (!from) localStorage.setItem(PLACE, editor.value);
      clearTimeout(timer);
      timer = setTimeout(check, 250);
    },
    onkeydown: (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) document.getElementById("send")?.click();
    },
  });

  const put = (text) => {
    editor.value = text;
    editor.oninput();
  };

  const check = async () => {
    const mine = ++newest;
    const answer = await post("jobs/check", body()).then(
      (told) => ({ told }),
      (failure) => ({ failure }),
    );
    if (mine !== newest) return;
    checked = answer;
    draw();
  };

  const send = async () => {
    try {
      const job = await post("jobs", body());
      if (!from) localStorage.removeItem(PLACE);
      route.open(jobLink(job.id));
    } catch (failure) {
      checked = { failure };
      draw();
    }
  };

  const draw = () =>
    view.show(
      head(
        "Submit a job",
        null,
        may("user") &&
          button("Submit", send, { id: "send", class: "primary", disabled: Boolean(checked?.failure?.field), title: "Ctrl+Enter" }),
      ),
      el(
        "div.writing",
        el(
          "div",
          choice("Examples", Object.entries(EXAMPLES), null, put),
          el("label", { for: "file", class: "hidden" }, "Job file in TOML, YAML or JSON"),
          el("div", { mount: editor }),
          !from && el("div.filters", { mount: team.element }),
        ),
        el(
          "div",
          { id: "verdict", class: "panel", role: "status" },
          el("h2", "Check"),
          said(checked, editor.value),
          otherOwner && el("p", `The new job will belong to you, not to ${otherOwner}.`),
          beside.pipeline_id && el("p.quiet", "It belongs to the same pipeline as the job that it changes."),
        ),
      ),
    );

  const begin = async () => {
    if (from) {
      const job = await view.get(`jobs/${from}`);
      if (job.redacted) throw new Error("This job is private to its owner.");

      editor.value = JSON.stringify(given(job.spec), null, 2);
      beside = { description: job.description, pipeline_id: job.pipeline_id, hold: false };
      otherOwner = job.submitted_by === session.caller.id ? "" : who(job, "submitted_by");
    } else editor.value = localStorage.getItem(PLACE) || EXAMPLES.Script;
    draw();
    editor.focus();
    check();
  };
  view.signal.addEventListener("abort", () => clearTimeout(timer));
  begin().catch((failure) => view.signal.aborted || view.show(head("Submit a job"), el("p", { role: "alert" }, failure.message)));
}

function said(checked, text) {
  if (!checked) return el("p.quiet", "Checking…");
  const { failure, told } = checked;
  if (failure) return wrong(failure, text);
  const fits = told.workers.filter((worker) => worker.verdict === "fits");
  return [
    el("p.strong", status("COMPLETED", "The job file is valid")),
    el("p", told.blocker ? `It would stay pending: ${told.blocker_text}.` : "It would start now."),
    told.note && el("p", told.note),
    fits.length > 0 && el("p", `It fits on ${fits.length} of ${plural(told.workers.length, "worker")}.`),
    !fits.length &&
      el(
        "ul.verdicts",
        told.workers
          .slice(0, 8)
          .map((worker) => el("li", { key: bare(worker.worker_id) }, el("strong", worker.hostname), " ", verdict(worker))),
      ),
  ];
}

/** What the API says against a file, and where that is. */
export function wrong(failure, text) {
  const field = failure.field?.replace(/^file\.?/, "");
  const line = field ? place(text, field) : null;
  return [
    el("p.strong", status("FAILED", field || "This cannot be submitted")),
    el("p", failure.issue ?? failure.message),
    line && el("p.quiet", `Line ${line}`),
  ];
}

/** The line of a field such as `jobs.test.timeout`. */
function place(text, field) {
  const lines = text.split("\n");
  let at = 0;
  for (const name of field.replace(/\[\d+\]/g, "").split(".")) {
    at = lines.findIndex((line, n) => n >= at && line.split(/[^\w-]+/).includes(name));
    if (at < 0) return null;
  }
  return at + 1;
}
