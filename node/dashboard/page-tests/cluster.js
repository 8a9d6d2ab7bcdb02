// The cluster that the tests share, through its HTTP API. HODEI_PAGE is the address that `hodei-node dev` prints, and
// HODEI_THINGS is what `fill.js` has printed.

import { writeFileSync } from "node:fs";
import { join } from "node:path";

const given = new URL(process.env.HODEI_PAGE ?? "http://127.0.0.1/#key=");

/** Where the page is, and the administrator's key. */
export const cluster = { url: given.href.replace(given.hash, ""), key: given.hash.replace("#key=", "") };

/** The ids of what `fill.js` has made. @type {Record<string, string>} */
export const things = JSON.parse(process.env.HODEI_THINGS ?? "{}");

/** How long a condition may take on a busy machine, in milliseconds. A page whose stream starts slowly polls for a minute. */
export const PATIENCE = 180_000;

/**
 * Asks the API, and returns the JSON of the answer. With a body, the method is POST.
 * @param {string} path
 * @param {any} [body]
 * @param {string} [method]
 * @returns {Promise<any>}
 */
export async function api(path, body, method = body ? "POST" : "GET") {
  const headers = { Authorization: `Bearer ${cluster.key}`, ...(body && { "Content-Type": "application/json" }) };
  const answer = await fetch(`${cluster.url}api/v1/${path}`, { method, headers, body: body && JSON.stringify(body) });
  if (!answer.ok) throw new Error(`${method} ${path}: ${await answer.text()}`);
  return answer.status === 204 ? null : answer.json();
}

/** Asks again until `wanted` takes the answer. @param {() => Promise<any>} ask @param {(answer: any) => any} wanted */
export async function eventually(ask, wanted) {
  for (const end = Date.now() + PATIENCE; ;) {
    const answer = await ask();
    if (wanted(answer)) return answer;
    if (Date.now() > end) throw new Error(`still not ${wanted}: ${JSON.stringify(answer)}`);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}

const REACHED = { submitted: () => true, running: (job) => job.started_at, ended: (job) => job.completed_at };

/**
 * Submits a job, and returns it as soon as it has come so far. A text is a script.
 * @param {any} job
 * @param {keyof typeof REACHED} until
 */
export async function run(job, until = "ended") {
  const made = await api("jobs", typeof job === "string" ? { command: job } : job);
  return until === "submitted" ? made : eventually(() => api(`jobs/${made.id}`), REACHED[until]);
}

/** A job that writes these lines, and then waits until it is cancelled. */
export const running = (name, command = "echo one") => run({ name, command: `${command}\nexec sleep 600` }, "running");

let gates = 0;

/** A place in a script at which the job waits until the test opens it. */
export function gate() {
  const file = join(process.env.HOME ?? "", `gate-${process.pid}-${gates++}`);
  return { wait: `until [ -e '${file}' ]; do sleep 0.1; done`, open: () => writeFileSync(file, "") };
}

/** A running job that writes as many lines as one screen shows. After half of them, it waits for `resume`. */
export async function counting(exitCode = 0) {
  const { wait, open } = gate();
  const job = await run(`for n in $(seq 30); do echo line $n; sleep 0.2; [ $n != 15 ] || ${wait}; done; exit ${exitCode}`, "running");
  return { id: job.id, resume: open, lines: Array.from({ length: 30 }, (_, n) => `line ${n + 1}`) };
}

/** Cancels jobs, so that their workers are free for others. */
export const cancel = (...jobs) => Promise.all(jobs.map((job) => api(`jobs/${job.id}/cancel`, {})));
