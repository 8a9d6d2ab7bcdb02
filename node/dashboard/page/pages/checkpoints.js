// The checkpoint in a job's summary, and the retry that resumes from it.

import { ago, anchor, button, bytes, dialog, el, ended, exact, field, mayRerunJobs, route, select } from "../lib/all.js";
import { startRetry } from "./jobs.js";

/** The age and size of the newest checkpoint, and why a newer one is missing. @param {Job} job */
export function checkpointFact(job) {
  if (!job.spec?.checkpoint) return null;

  const address = route.to(`jobs/${job.id}`, { tab: "files", checkpoint: true });
  if (hasOneForEachTask(job)) return anchor(address, "one for each task");

  const error = job.checkpoint_error && el("div.bad", job.checkpoint_error);
  const newest = job.checkpoints.find(({ lost }) => !lost);
  if (newest) return [ago(newest.saved_at), ", ", anchor(address, bytes(newest.bytes)), error];
  if (job.checkpoints.length) return [el("span.bad", "lost"), error];
  return [ended(job.status) ? "none" : "none yet", error];
}

/** Asks for the checkpoint and the timeout of a retry. @param {Job} job */
export function resumeButton(job) {
  const open = () => {
    const resume = select(resumeOptions(job), "newest", {});
    const timeout = el("input", { placeholder: job.spec?.timeout ?? "none", autocomplete: "off" });
    const closed = (answer) => {
      const changes = { resume: resume.value, timeout: timeout.value.trim() || undefined };
      if (answer === "retry") startRetry("jobs", job.id, () => mayRerunJobs([job], "Retry"), changes);
    };

    dialog(
      "Retry",
      closed,
      el(
        "form",
        { method: "dialog" },
        el("div.settings", field("Resume from", resume), field("Timeout", timeout)),
        el(
          "div.actions",
          button("Close", (event) => event.target.closest("dialog").close("")),
          el("button", { value: "retry", class: "primary" }, "Retry"),
        ),
      ),
    );
  };
  return button("Retry", open, { class: "primary" });
}

/** @param {Job} job */
const hasOneForEachTask = (job) => job.array && !job.spec?.machines;

/** @param {Job} job */
function resumeOptions(job) {
  const options = [];
  for (const [index, name] of ["newest", "previous"].entries()) {
    const checkpoint = job.checkpoints[index];
    if (hasOneForEachTask(job)) options.push([name, `the ${name} checkpoint of each task`]);
    else if (checkpoint && !checkpoint.lost) options.push([name, `the ${name}, saved ${exact(checkpoint.saved_at)}`]);
  }
  const unconfirmed = job.unconfirmed_checkpoint;
  if (unconfirmed && !unconfirmed.lost) options.push(["unconfirmed", `the unconfirmed one, left ${exact(unconfirmed.saved_at)}`]);
  return [...options, ["none", "the beginning"]];
}
