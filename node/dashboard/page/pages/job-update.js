// The dialog that changes a job that has not ended.

import { button, dialog, el, input, notice, send, submitted, waiting } from "../lib/all.js";

const WHOLE = { type: "number", min: 0 };

/**
 * The label, the key, the current value and the input's attributes of each setting that can change now.
 * @param {Job} job
 * @returns {any[][]}
 */
function settings({ array, priority, spec, status, timeout }) {
  const isArray = array && !spec?.machines;
  const { cpu_cores: cores, memory_mb: memory, gpu, gpu_fraction: fraction } = spec?.resources ?? {};
  const resources = [
    ["Cores", "cpu_cores", cores, { ...WHOLE, step: "any" }],
    ["Memory in MiB", "memory_mb", memory, WHOLE],
    ["GPUs", "gpu", fraction ?? gpu, { ...WHOLE, step: 0.01 }],
  ];
  return [
    ["Timeout", "timeout", timeout, { placeholder: "none, or such as 4d" }],
    ["Priority", "priority", priority, { type: "number" }],
    ...(isArray || waiting(status) ? resources : []),
    ...(isArray ? [["Tasks at once", "max_parallel", spec?.array?.max_parallel, { ...WHOLE, placeholder: "any number" }]] : []),
  ];
}

/** @param {Job} job */
function openDialog(job, changed) {
  const shown = settings(job);
  const problem = el("p.bad", { role: "alert" });

  const save = async ({ target: form }) => {
    const changes = {};
    for (const [, key, value] of shown) {
      const text = form.elements[key].value.trim();
      if (text === String(value ?? "")) continue;
      if (key === "timeout") changes[key] = ["", "none"].includes(text) ? null : text;
      else changes[key] = Number(text);
    }

    try {
      if (Object.keys(changes).length) {
        // Nodes before 0.7.0 have only the route for the priority.
        if (Object.keys(changes).join() === "priority") await send("POST", `jobs/${job.id}/priority`, changes);
        else await send("PATCH", `jobs/${job.id}`, changes);
        notice("The job is updated");
        changed();
      }
      form.closest("dialog").close();
    } catch (failure) {
      problem.textContent = failure.issue ? `${failure.field}: ${failure.issue}` : failure.message;
    }
  };

  const hint = job.array && !job.spec?.machines ? "Running tasks keep their values." : "The timeout counts from the start of the attempt.";
  dialog(
    "Update the job",
    () => {},
    el(
      "form",
      { onsubmit: submitted(save) },
      el(
        "div.settings",
        shown.map(([label, key, value, props]) => input(label, key, { value: value ?? "", ...props })),
      ),
      el("p.quiet", hint),
      problem,
      el(
        "div.actions",
        button("Close", (event) => event.target.closest("dialog").close()),
        el("button.primary", "Update"),
      ),
    ),
  );
}

export const updateButton = (job, changed) => button("Update", () => openDialog(job, changed));
