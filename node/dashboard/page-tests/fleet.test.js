// Measures the timeline of a large cluster, from the request to the painted page. Only `scripts/bench.sh page` runs this.
//
// The nodes and their state are real. The workers are those of `hodei-fleet`, which take any job, so no other test runs afterwards.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { dirname, join } from "node:path";
import { after, before } from "node:test";

import { api, eventually, run } from "./cluster.js";
import { end, hodei, use } from "./use.js";

const WORKERS = 1000;
const ARRAYS = 20;
const TASKS_PER_ARRAY = 5000;
const REPETITIONS = 5;
const MAX_MS = 1000;

let fleet;

const firstWorkers = () => api(`timeline?limit=${WORKERS}`);

before(async () => {
  hodei(["cluster", "retention", "--count", String(2 * ARRAYS * TASKS_PER_ARRAY)]);

  const [{ address }] = (await api("cluster")).nodes;
  const token = hodei(["token", "create", "--role", "agent", "--uses", String(WORKERS)]);
  const flags = ["--server", address, "--token", token, "--workers", String(WORKERS)];
  fleet = spawn(join(dirname(process.env.HODEI_NODE), "hodei-fleet"), flags, { stdio: "ignore" });
  await eventually(firstWorkers, ({ next_cursor: more }) => more);

  for (let n = 0; n < ARRAYS; n++) {
    const array = await run({ spec: { run: "true", array: { count: TASKS_PER_ARRAY } } }, "submitted");
    await end(array.id);
  }
});

after(async () => {
  fleet.kill();
  await once(fleet, "exit");
});

/** The milliseconds from a change of the address until the timeline is painted. */
const timeToPaint = (page, range) =>
  page.evaluate(async (range) => {
    const start = performance.now();
    location.hash = `#/timeline?range=${range}`;
    while (!document.querySelector(".lane")) await new Promise(requestAnimationFrame);
    await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve)));
    return Math.round(performance.now() - start);
  }, range);

use("the timeline of 1,000 workers with 100,000 ended jobs is drawn within a second", "cluster", async (page, context) => {
  const first = await firstWorkers();
  const rest = await api(`timeline?cursor=${encodeURIComponent(first.next_cursor)}`);
  const spans = [...first.items, ...rest.items].flatMap((worker) => worker.spans);
  const attempts = spans.reduce((sum, span) => sum + span.attempts, 0);
  assert.ok(attempts >= ARRAYS * TASKS_PER_ARRAY, `the cluster has kept only ${attempts} attempts`);

  for (const range of ["hour", "day", "week"]) {
    const times = [];
    for (let n = 0; n < REPETITIONS; n++) {
      await page.go("cluster");
      times.push(await timeToPaint(page, range));
    }

    const median = times.toSorted((a, b) => a - b)[Math.floor(REPETITIONS / 2)];
    context.diagnostic(`${range}: drawn in ${median} ms, the median of ${times.join(", ")}`);
    assert.ok(median < MAX_MS, `${range}: ${median} ms`);
  }
});
