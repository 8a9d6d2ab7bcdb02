// The buttons that drain and undrain a worker. Each says what becomes of a planned drain.

import { askingButton, attempt, button, exact, post, workerName } from "../lib/all.js";

/** @typedef {Partial<Pick<Schema<"WorkerDetails">, "drain" | "drains_at" | "set_aside" | "hostname">> & { id: string }} DrainableWorker */

const DRAIN_EFFECT = "It gets no new jobs, and its running jobs continue.";

/** Only the response tells whether an undrain has ended a repair, or the plan as well.
 * @param {DrainableWorker} before @param {Partial<DrainableWorker>} after */
function undrainResult(before, after) {
  if (after.drains_at) return "The repair has ended. The planned drain stays";
  if (after.drain) return "The repair has ended, but the planned drain has begun. The worker stays drained";
  if (!before.drains_at) return "The worker gets jobs again";
  return before.drain || before.set_aside
    ? "The worker gets jobs again, and its planned drain is cancelled"
    : "The planned drain is cancelled";
}

/** @param {DrainableWorker} worker @param {() => Promise<void>} reload */
export function drainButtons(worker, reload) {
  const undrain = async () => {
    const { details } = await post(`workers/${worker.id}/undrain`);
    await reload();
    return undrainResult(worker, details ?? {});
  };
  const drain = (result, options) => async () => {
    await post(`workers/${worker.id}/drain`, options);
    await reload();
    return result;
  };

  // Without a key, this would be the element of "Drain", which ignores clicks until its own request has ended.
  const undrainButton = (word) => button(word, () => attempt(undrain), { key: "undrain" });
  if (worker.drain || worker.set_aside) return undrainButton("Let it work again");

  const name = workerName(worker);
  if (!worker.drains_at) return askingButton("Drain", `Drain ${name}? ${DRAIN_EFFECT}`, drain("The worker is being drained"));

  const plan = `drain planned for ${exact(worker.drains_at)}`;
  return [
    undrainButton("Cancel the planned drain"),
    askingButton(
      "Drain for a repair",
      `Drain ${name} for a repair? ${DRAIN_EFFECT} The ${plan} stays.`,
      drain("The worker is being drained. The planned drain stays"),
    ),
    askingButton(
      "Drain",
      `Drain ${name} now? ${DRAIN_EFFECT} This replaces the ${plan}.`,
      drain("The worker is being drained. This replaces the planned drain", { no_plan: true }),
    ),
  ];
}
