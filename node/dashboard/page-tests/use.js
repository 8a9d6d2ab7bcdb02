// What the tests share in which people use the page. A file that imports this has one browser.

import { execFileSync } from "node:child_process";
import { join } from "node:path";
import { after, before, test } from "node:test";

import { browser, open } from "./browser.js";
import { api, eventually } from "./cluster.js";

let chromium;
before(async () => (chromium = await browser()));
after(() => chromium.close());

/** A page that is signed in with this key. */
export const openWith = (key, path) => open(chromium, path, { key });

/** A test with a page of its own. */
export function use(name, path, work) {
  test(name, async (context) => {
    const page = await open(chromium, path);
    await work(page, context);
    await page.context().close();
  });
}

export const shownJob = async (page) => api(`jobs/${/jobs\/(job_[\w-]+)/.exec(page.url())?.[1]}`);
export const end = (id) =>
  eventually(
    () => api(`jobs/${id}`),
    (job) => job.completed_at,
  );
export const given = (spec) => ({ command: { shell: { cmd: "true" } }, ...spec });

/** Runs the command line as the administrator, and returns its result. */
export const hodei = (args, input = "") =>
  execFileSync(process.env.HODEI_NODE, ["-o", "quiet", ...args], { input, encoding: "utf8" }).trim();

/** A new user, with a command line and a page. */
export async function enrol(name) {
  const [{ address }] = (await api("cluster")).nodes;
  const own = (args, input) => hodei(["--identity", join(process.env.HOME, name), ...args], input);
  own(["enroll", address, "--token", hodei(["token", "create", "--role", "user", "--name", name])]);
  return { hodei: own, page: await openWith(own(["key", "create", "--name", name, "--scope", "user"]), "") };
}
