// The names of jobs, pipelines and workers that a response mentions only by their ids.
//
// A link shows the end of the id at first. The name replaces it when the lookup has ended, and is remembered for later links.

import { get } from "./api.js";
import { el } from "./dom.js";
import { bare, short } from "./format.js";
import { to } from "./route.js";

/** A browser opens only six connections to a server, and the page itself needs some of them. */
const MAX_CONCURRENT_LOOKUPS = 2;
const MAX_NAMES = 5_000;
const LOOKUP_TIMEOUT_MS = 10_000;

/** The names by bare id. An object that was removed or is private has the end of its id. @type {Map<string, string>} */
const names = new Map();
/** The ids that are being looked up. */
const pending = new Set();

/** A job without a name is known by its command. @param {Job} job */
export function jobName({ id, name, spec, task }) {
  const { shell, script } = /** @type {any} */ (spec?.command ?? {});
  const command = shell ? [shell.cmd, ...(shell.args ?? [])].join(" ") : script?.content.trim();
  return (name || command?.slice(0, 60) || `…${short(id)}`) + (task === null ? "" : `[${task}]`);
}

export const workerName = (worker) => worker.hostname || `…${short(worker.id)}`;

const NAME_OF = { jobs: jobName, workers: workerName, pipelines: (pipeline) => pipeline.name };

/**
 * A link to an object of a list. An undefined `name` is looked up; null means that the object has none.
 * @param {string | number | null} [name]
 */
export function link(list, id, name, kind = "") {
  const shown = name === undefined ? names.get(bare(id)) : name;
  const isUnknown = shown === undefined;
  if (isUnknown) setTimeout(lookUpNext);

  const lookup = isUnknown && { "data-list": list, "data-id": bare(id) };
  return el("a", { href: to(`${list}/${id}`), class: kind, title: shown !== id && id, ...lookup }, shown ?? short(id));
}

/** The links on the page are the queue, so a page that the user has left causes no more requests. */
async function lookUpNext() {
  if (pending.size >= MAX_CONCURRENT_LOOKUPS) return;
  const waiting = () => [...document.querySelectorAll("a[data-id]")];
  const next = waiting().find((link) => !pending.has(link.getAttribute("data-id")));
  if (!next) return;

  const id = next.getAttribute("data-id") ?? "";
  pending.add(id);
  const name = await lookUp(next.getAttribute("data-list"), id);
  pending.delete(id);

  if (names.size >= MAX_NAMES) names.clear();
  if (name !== null) names.set(id, name);
  for (const link of waiting().filter((link) => link.getAttribute("data-id") === id)) {
    link.textContent = name ?? short(id);
    link.removeAttribute("data-id");
  }
  lookUpNext();
}

/** Returns null if the server does not answer. The next link to the object then repeats the lookup. */
async function lookUp(list, id) {
  try {
    return NAME_OF[list](await get(/** @type {any} */ (`${list}/${id}`), {}, AbortSignal.timeout(LOOKUP_TIMEOUT_MS)));
  } catch (failure) {
    return failure.status >= 400 && failure.status < 500 ? short(id) : null;
  }
}
