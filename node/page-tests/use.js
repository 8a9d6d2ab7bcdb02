// What the tests share in which people use the page. A file that imports this has one browser.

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
  test(name, async () => {
    const page = await open(chromium, path);
    await work(page);
    await page.context().close();
  });
}

export const shownJob = async (page) => api(`jobs/${/jobs\/(job_[\w-]+)/.exec(page.url())?.[1]}`);
export const end = (id) => eventually(() => api(`jobs/${id}`), (job) => job.completed_at);
export const given = (spec) => ({ command: { shell: { cmd: "true" } }, ...spec });
