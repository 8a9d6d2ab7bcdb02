// The log viewer with 1,000,000 lines of 100 bytes, measured in the browser.
//
// The tests limit what makes the viewer slow: the bytes that it loads, its rows and its heap. Only `scripts/bench.sh page` also limits
// times. There, a time counts if one of some tries meets it, and the length of a task is the processor time of the page's main thread.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { browser, open, until } from "./browser.js";
import { PATIENCE, api, eventually, run, things } from "./cluster.js";

const BENCH = Boolean(process.env.HODEI_PAGE_BENCH);
const figures = [];
let chromium;

before(async () => {
  // `fill.js` has begun with this log, because it takes the longest.
  await eventually(
    () => api(`jobs/${things.million}`),
    (job) => job.completed_at,
  );
  chromium = await browser();
});
after(async () => {
  await chromium.close();
  console.log(
    `\n${figures.map(([what, value, limit]) => `${what.padEnd(44)} ${String(value).padStart(12)}   limit ${limit}`).join("\n")}\n`,
  );
});

/** Notes a figure and checks it. `value` must not be above `limit`. */
function figure(what, value, limit, unit) {
  figures.push([what, `${Math.round(value * 10) / 10} ${unit}`, `${limit} ${unit}`]);
  assert.ok(value <= limit, `${what}: ${value} ${unit}, expected at most ${limit}`);
}

/** A figure in milliseconds, which only the bench checks. */
const time = (what, value, limit) => BENCH && figure(what, value, limit, "ms");

/** The least of some tries, which end as soon as one is below the limit. */
async function best(limit, measure) {
  let least = Infinity;
  for (let n = 0; n < (BENCH ? 6 : 1) && least > limit; n++) least = Math.min(least, await measure(n));
  return least;
}

/** Processor time of the longest task on the main thread of a page while `work` goes on, in milliseconds. */
async function longestTask(page, work) {
  if (!BENCH) return work();
  await chromium.startTracing(page, { categories: ["toplevel"] });
  const trace = await work().then(
    () => chromium.stopTracing(),
    async (failure) => {
      await chromium.stopTracing();
      throw failure;
    },
  );
  const { traceEvents: events } = JSON.parse(String(trace));
  const main = new Set(
    events
      .filter((event) => event.name === "thread_name" && event.args.name === "CrRendererMain")
      .map((event) => `${event.pid}.${event.tid}`),
  );
  const tasks = events.filter((event) => event.tdur && main.has(`${event.pid}.${event.tid}`));
  assert.ok(tasks.length > 100, "the trace has the tasks of the page");
  return Math.max(...tasks.map((task) => task.tdur)) / 1000;
}

/** A page that shows the log of this job, the milliseconds until its last line was there, and a meter of the KB loaded since its last reading. */
async function show(job) {
  const page = await open(chromium, "events");
  const session = await page.context().newCDPSession(page);
  const received = [];
  session.on("Network.dataReceived", ({ dataLength }) => received.push(dataLength));
  await session.send("Network.enable");
  const loaded = () => received.splice(0).reduce((sum, bytes) => sum + bytes, 0) / 1000;
  const ms = await page.evaluate(
    async ([address, last]) => {
      const began = performance.now();
      location.hash = address;
      while (![...document.querySelectorAll(".log .no")].some((number) => number.textContent === last))
        await new Promise(requestAnimationFrame);
      return performance.now() - began;
    },
    [`#/jobs/${job.id}`, String(job.attempts[0].log_count)],
  );
  return { page, ms, loaded };
}

/** Milliseconds from an action until the text of a line is in view. */
const reach = (page, action, n) =>
  page.evaluate(
    async ([action, n, timeout]) => {
      const box = document.querySelector(".lines");
      const began = performance.now();
      if (action === "drag") box.scrollTop = (n / 1_000_000) * (box.scrollHeight - box.clientHeight);
      else document.querySelector(action).click();
      const seen = () =>
        [...document.querySelectorAll(".log .line")].some((line) => {
          const { top, bottom } = line.getBoundingClientRect();
          const { top: upper, bottom: lower } = box.getBoundingClientRect();
          const near = Math.abs(Number(line.querySelector(".no").textContent) - n) <= 100;
          return near && top >= upper - 1 && bottom <= lower + 1 && line.querySelector(".text").textContent;
        });
      while (!seen()) {
        if (performance.now() - began > timeout) throw new Error(`line ${n} did not come into view`);
        await new Promise(requestAnimationFrame);
      }
      return performance.now() - began;
    },
    [action, n, PATIENCE],
  );

test("a million lines", async () => {
  const job = await api(`jobs/${things.million}`);
  assert.equal(job.attempts[0].log_count, 1_000_000);
  time(
    "the end shows after",
    await best(300, async () => {
      const { page, ms } = await show(job);
      await page.context().close();
      return ms;
    }),
    300,
  );

  const { page, loaded } = await show(job);
  figure("loaded to show the end", loaded(), 500, "KB");
  let jumps = 0;
  const longest = await longestTask(page, async () => {
    let slowest = 0;
    for (const n of [500_000, 10_000, 990_000, 123_456, 750_000, 30_000]) {
      slowest = Math.max(
        slowest,
        await best(150, (again) => {
          jumps++;
          return reach(page, "drag", n + again * 1500);
        }),
      );
    }
    time("any line shows after", slowest, 150);
  });
  figure("loaded to show any line", loaded() / jumps, 500, "KB");
  figure("rows in the DOM", await page.locator(".log .line").count(), 500, "");

  const at = () =>
    page.evaluate(() => {
      const box = document.querySelector(".lines").getBoundingClientRect();
      const line = [...document.querySelectorAll(".log .line")].find((line) => line.getBoundingClientRect().bottom > box.top + 1);
      return Number(line.querySelector(".no").textContent) * 18 - (line.getBoundingClientRect().top - box.top);
    });
  // A short scroll moves by pixels, once the bar is where the lines are.
  await page.evaluate(() => new Promise((resolve) => setTimeout(resolve, 300)));
  const before = await at();
  await page.locator(".lines").hover();
  for (let n = 0; n < 10; n++) {
    await page.mouse.wheel(0, 90);
    await page.evaluate(() => new Promise(requestAnimationFrame));
  }
  await eventually(at, (now) => Math.abs(now - before - 900) <= 2);

  await page.locator(".lines").press("Home");
  await until(page, () => document.querySelector(".log .line .no")?.textContent === "1");
  assert.equal(Math.round((await at()) / 18), 1);
  await page.locator(".lines").press("End");
  await until(page, () => document.querySelector(".log .line:last-child .no")?.textContent === "1000000");

  await page.getByLabel("Search the log").fill("needle");
  await page.getByText(/^\d+ of 20$/).waitFor();

  const session = await page.context().newCDPSession(page);
  await session.send("HeapProfiler.collectGarbage");
  const { usedSize } = await session.send("Runtime.getHeapUsage");
  figure("heap", usedSize / 2 ** 20, 100, "MB");
  time("longest task", longest, 50);
  await page.context().close();
});

test("10,000 lines a second arrive live, and the end stays in view", async () => {
  const job = await run(
    "block=$(printf 'x%.0s' {1..100}); block=$(for n in {1..500}; do echo $block; done); for n in {1..60}; do echo \"$block\"; sleep 0.05; done; exec sleep 600",
    "running",
  );
  const page = await open(chromium, `jobs/${job.id}`);
  const longest = await longestTask(page, async () => {
    await page.locator(".log .no", { hasText: /^30000$/ }).waitFor();
    const shown = Date.now();
    const { items } = await api(`executions/${job.execution.id}/logs/lines?tail=1`);
    time("the last of 30,000 live lines shows after", shown - Date.parse(items[0].timestamp), 1000);
  });
  time("longest task with live lines", longest, 50);
  figure("rows in the DOM with live lines", await page.locator(".log .line").count(), 500, "");
  await api(`jobs/${job.id}/cancel`, {});
  await page.context().close();
});

test("wrapped lines keep their place and their end", async () => {
  const job = await run("words=$(printf 'wrapped words %.0s' {1..60}); for n in {1..2000}; do echo $n $words; done");
  const { page } = await show(job);
  await page.getByRole("button", { name: "Wrap" }).click();
  await until(page, () => (document.querySelector(".log .line:last-child")?.getBoundingClientRect().height ?? 0) > 30);
  const below = await page.evaluate(() => {
    const [box, last] = [".lines", ".log .line:last-child"].map(
      (name) => document.querySelector(name)?.getBoundingClientRect().bottom ?? 0,
    );
    return Math.round(box - last);
  });
  assert.ok(Math.abs(below) <= 16, `the end is ${below} pixels above the edge`);
  await page.locator(".lines").hover();
  await page.mouse.wheel(0, -3000);
  await until(page, () => {
    const box = document.querySelector(".lines").getBoundingClientRect();
    const last = Number(document.querySelector(".log .line:last-child .no").textContent);
    return (
      last < 2000 &&
      [...document.querySelectorAll(".log .line")].some(
        (line) => line.getBoundingClientRect().top <= box.top && line.getBoundingClientRect().bottom > box.top,
      )
    );
  });
  await page.context().close();
});
