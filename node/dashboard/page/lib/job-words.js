// What the scheduler and the attempts of a job say.

import { condition, internalNeed } from "./command-line.js";
import { cores, plural, size, who, words } from "./format.js";
import { exact, now } from "./time.js";

/** @param {Schema<"Start"> | null | undefined} start */
export function start(start) {
  const at = start?.at ? exact(start.at) : "";
  if (start?.kind === "now") return "now";
  if (start?.kind === "after_backoff") return `not before ${at}`;
  if (start?.kind === "by_timeouts") return `${at} at the latest, when other jobs have timed out`;
  if (start?.kind === "expected") return `${waitText((Date.parse(start.at ?? "") - now()) / 1000)} (${at})`;
  return "not known";
}

/** An estimated wait, with at most two units. @param {number} seconds */
function waitText(seconds) {
  if (seconds < 60) return "within a minute";
  const minutes = Math.round(seconds / 60);
  const hours = Math.round(minutes / 60);
  const parts = hours < 48 ? { h: Math.floor(minutes / 60), min: minutes % 60 } : { d: Math.floor(hours / 24), h: hours % 24 };
  const shown = Object.entries(parts).filter(([, count]) => count > 0);
  return `in about ${shown.map(([unit, count]) => `${count} ${unit}`).join(" ")}`;
}

/** Shows the times in a text of the node in the browser's time zone. */
const withLocalTimes = (text) => text.replace(/\d{4}-\d\d-\d\dT[\d:.]+Z/g, exact);

/** The node words a reason. Of nodes before 0.8.0, this shows the fields. @param {any} reason */
export function reason(reason) {
  if (!reason) return "";
  if (reason.text) return reason.text;

  const kinds = {
    exited: `exit code ${reason.exit_code}`,
    signaled: `signal ${reason.signal}`,
    taken_back: "evicted",
    timeout: reason.deadline === "start" ? "not started in time" : "timed out",
  };
  const by = reason.by ? ` by ${who(reason, "by")}` : "";
  return (kinds[reason.kind] ?? words(reason.kind)) + by + (reason.message ? `: ${reason.message}` : "");
}

const ATTRIBUTE_NAMES = { "label.hodei.pool": "pool", "label.hodei.gpu": "GPU model" };

/** Constraints for people, without those that Hodei adds by itself. */
export const constraints = (all) =>
  (all ?? [])
    .filter((one) => !internalNeed(one))
    .map((one) => condition({ ...one, attribute: ATTRIBUTE_NAMES[one.attribute] ?? one.attribute }))
    .join(", ");

function amount(what, amount) {
  if (what === "cpu_millis") return `${cores(amount)} ${amount === 1000 ? "core" : "cores"}`;
  if (what === "memory_mb") return `${size(amount)} of memory`;
  if (what === "storage_mb") return `${size(amount)} of disk`;
  return what === "gpu" ? plural(amount, "GPU") : plural(amount, words(what).replace(/s$/, ""));
}

/** The node words a verdict on a worker. Of nodes before 0.8.0, this shows the fields. @param {any} worker */
export function verdict(worker) {
  if (worker.text) return withLocalTimes(worker.text);

  if (worker.constraint) {
    const { actual, ...failed } = worker.constraint;
    return internalNeed(failed) ? `the job needs ${internalNeed(failed)}` : `needs ${constraints([failed])}, but has ${actual || "none"}`;
  }

  const kinds = { no_room: worker.reserved ? "reserved for a job ahead" : "busy", takes_none: "takes no jobs", unheard: "no heartbeat" };
  const lacks = (worker.lacks ?? []).map(({ what, needed, there }) => `needs ${amount(what, needed)}, has ${amount(what, there)}`);
  const details = lacks.join("; ") || worker.lacking || worker.state?.toLowerCase();
  return (kinds[worker.verdict] ?? words(worker.verdict)) + (details ? `: ${details}` : "");
}

/** Like `verdict`, for a pool. @param {any} pool */
export function pool(pool) {
  if (pool.text) return withLocalTimes(pool.text);

  const kind = pool.verdict === "serves" ? `${pool.provider} provisions workers for it` : words(pool.verdict);
  return [kind, pool.failure && words(pool.failure), pool.message].filter(Boolean).join(": ");
}
