// Takes a picture of every page, to look at, of the cluster that HODEI_PAGE and HODEI_THINGS name:
//
//   node page-tests/look.js DIRECTORY [PAGE…]

import { mkdirSync } from "node:fs";

import { browser, open } from "./browser.js";
import { things } from "./cluster.js";

const [directory = "look", ...only] = process.argv.slice(2);
mkdirSync(directory, { recursive: true });

const PAGES = {
  overview: "",
  jobs: "jobs",
  pipelines: "pipelines",
  workers: "workers",
  timeline: "timeline",
  events: "events",
  cluster: "cluster",
  security: "security",
  audit: "audit",
  users: "users",
  submit: "submit",
  ...Object.fromEntries(
    ["running", "test", "waiting", "held", "silent", "missing", "retried", "cancelled", "scan"].map((name) => [
      name,
      `jobs/${things[name]}`,
    ]),
  ),
  attempts: `jobs/${things.retried}?tab=attempts`,
  definition: `jobs/${things.test}?tab=definition`,
  placement: `jobs/${things.running}?tab=placement`,
  pipeline: `pipelines/${things.nightly}`,
  graph: `pipelines/${things.release}`,
  templates: "templates",
  template: "templates/deploy",
  schedules: "schedules",
  schedule: "schedules/hourly",
  limits: "limits",
  usage: "usage",
  logs: `logs?pipeline=${things.release}`,
  worker: `workers/${things.worker}`,
};

const chromium = await browser();
for (const colorScheme of /** @type {const} */ (["light", "dark"])) {
  for (const width of [1300, 390]) {
    const page = await open(chromium, "", { colorScheme, viewport: { width, height: width > 400 ? 850 : 844 } });
    for (const [name, path] of Object.entries(PAGES)) {
      if (only.length && !only.includes(name)) continue;
      await page.go(path);
      await page.screenshot({ path: `${directory}/${name}-${colorScheme}-${width}.png` });
    }
    await page.context().close();
  }
}
await chromium.close();
