// A node is away for a while, and dies while somebody reads a log. HODEI_DEV_PID is the parent process of the nodes.
// The cluster has one node less afterwards, so this comes last.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";

import { check } from "./axe.js";
import { browser, open, shows } from "./browser.js";
import { api, counting, eventually, run } from "./cluster.js";

/** Sends a signal to the node with this id, which is found by its data directory. */
const signal = (node, name) =>
  execFileSync("pkill", ["--signal", name, "--parent", process.env.HODEI_DEV_PID, "--full", `/node${node}( |$)`]);

test("a log is shown although a node that has it is away", async (context) => {
  const chromium = await browser();
  try {
    const page = await open(chromium);
    // As many as there are slots, so that they spread over the workers.
    const jobs = await Promise.all(Array.from({ length: 8 }, () => run("echo kept; sleep 1")));
    const workers = await Promise.all(jobs.map(({ attempts }) => api(`workers/${attempts[0].worker_id}`)));
    const gateways = workers.map(({ details }) => details.gateway ?? Infinity);

    // Prefer node 1, which usually leads. It may have no workers, because agents leave a node that answers slowly.
    const gateway = Math.min(...gateways);
    const job = jobs[gateways.indexOf(gateway)];
    signal(gateway, "SIGSTOP");
    context.after(() => signal(gateway, "SIGCONT"));

    await page.go(`jobs/${job.id}`);
    await shows(page, ["kept"]);
  } finally {
    await chromium.close();
  }
});

test("the cluster's picture follows an election, also while keys cannot be listed", async (context) => {
  const chromium = await browser();
  context.after(() => chromium.close());
  const page = await open(chromium, "cluster");
  const card = (id, kind) => page.locator(`.member.${kind}`, { hasText: `Node ${id}` });

  await eventually(
    () => page.locator(".member .agents i").count(),
    (agents) => agents === 4,
  );
  await eventually(
    () => page.locator(".arcs.row .busy").count(),
    (followers) => followers === 2,
  );
  const { leader, term } = await eventually(
    () => api("cluster"),
    (cluster) => cluster.leader,
  );
  await card(leader, "leader").waitFor();

  // The requests for keys get no answer from now on.
  await page.route(/\/api\/v1\/keys/, () => undefined);
  signal(leader, "SIGSTOP");
  context.after(() => signal(leader, "SIGCONT"));
  await card(leader, "silent").waitFor();
  await page.locator(".member.leader.healthy").waitFor();
  const newestTerm = page.getByRole("table", { name: "Elections" }).getByRole("cell").first();
  await eventually(
    () => newestTerm.textContent(),
    (shown) => Number(shown) > term,
  );
  await check(page, "a cluster without one node");

  // If the page's own node stops answering, the last picture stays, and says how old it is.
  await page.route(/\/api\/v1\/cluster/, (route) => route.abort());
  await page.locator(".head .status", { hasText: "as of" }).waitFor();
  assert.equal(await page.locator(".stale .member").count(), 3);
});

test("a log has each line once though a node dies", async () => {
  const chromium = await browser();
  try {
    const page = await open(chromium);
    const job = await counting();
    await page.go(`jobs/${job.id}`);
    await page.locator(".log .line").nth(4).waitFor();
    signal(1, "SIGKILL");
    job.resume();
    await page.locator(".head .status", { hasText: "Succeeded" }).waitFor();
    await shows(page, job.lines);
  } finally {
    await chromium.close();
  }
});
