// A node is away for a while, and dies while somebody reads a log. HODEI_NODE_PID is the node, which should be the one that leads.
// The cluster has one node less afterwards, so this comes last.

import { test } from "node:test";

import { browser, open, shows } from "./browser.js";
import { api, counting, run } from "./cluster.js";

const signal = (name) => process.kill(Number(process.env.HODEI_NODE_PID), name);

test("a log is shown although a node that has it is away", async () => {
  const chromium = await browser();
  try {
    const page = await open(chromium);
    // As many as there are slots, so that some run on workers of that node, which is the first.
    const jobs = await Promise.all(Array.from({ length: 8 }, () => run("echo kept; sleep 1")));
    const { items } = await api("workers");
    const near = items.filter((worker) => worker.details.gateway === 1).map((worker) => worker.id);
    const job = jobs.find(({ attempts }) => near.includes(attempts[0].worker_id));
    signal("SIGSTOP");
    await page.go(`jobs/${job.id}`);
    await shows(page, ["kept"]);
  } finally {
    signal("SIGCONT");
    await chromium.close();
  }
});

test("a log has each line once though a node dies", async () => {
  const chromium = await browser();
  try {
    const page = await open(chromium);
    const job = await counting();
    await page.go(`jobs/${job.id}`);
    await page.locator(".log .line").nth(4).waitFor();
    signal("SIGKILL");
    job.resume();
    await page.locator(".head .status", { hasText: "Succeeded" }).waitFor();
    await shows(page, job.lines);
  } finally {
    await chromium.close();
  }
});
