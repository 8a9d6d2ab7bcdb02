// Approves or rejects a held job: it ends as succeeded or failed, without running.

import { button, dialog, el, input, jobName, notice, post, submitted } from "../lib/all.js";

/** @typedef {{ verb: string, route: "complete" | "fail", done: string, effect: string, style: string }} Decision */

/** @type {Decision} */
const APPROVE = {
  verb: "Approve",
  route: "complete",
  done: "approved",
  style: "primary",
  effect: "The job succeeds without running, and the jobs that depend on it start.",
};

/** @type {Decision} */
const REJECT = {
  verb: "Reject",
  route: "fail",
  done: "rejected",
  style: "danger",
  effect: "The job fails without running, and its failure handlers start.",
};

/** @param {Job} job @param {Decision} decision @param {() => void} changed */
function openDialog(job, { verb, route, done, effect, style }, changed) {
  const question = `${verb} “${jobName(job)}”?`;
  const problem = el("p.bad", { role: "alert" });

  const mark = async ({ target: form }) => {
    try {
      await post(`jobs/${job.id}/${route}`, { reason: form.elements.reason.value.trim() });
    } catch (failure) {
      problem.textContent = failure.issue ? `${failure.field}: ${failure.issue}` : failure.message;
      return;
    }

    form.closest("dialog").close();
    notice(`The job is ${done}`);
    changed();
  };

  const close = button("Close", (event) => event.target.closest("dialog").close());
  dialog(
    question,
    () => {},
    el(
      "form",
      { onsubmit: submitted(mark) },
      el("p", el("strong", question), " ", effect),
      el("div.settings", input("Reason", "reason", { maxlength: 256, placeholder: "optional" })),
      problem,
      el("div.actions", close, el("button", { class: style }, verb)),
    ),
  );
}

/** Whether a user can decide about the job now. @param {Job} job */
export const awaitsDecision = (job) => job.status === "HELD" && !job.array && !job.array_id && !job.open_needs;

/** The buttons for the decisions that the cluster would accept. @param {Job} job @param {() => void} changed */
export function markButtons(job, changed) {
  if (!awaitsDecision(job)) return null;

  const requiresOutputs = job.spec?.outputs.some((output) => !output.optional);
  const decisions = requiresOutputs ? [REJECT] : [APPROVE, REJECT];
  return decisions.map((decision) => button(decision.verb, () => openDialog(job, decision, changed)));
}
