// What jobs have produced: a pipeline's failure and timeline, the values of a sweep, images, and URLs in logs.

import assert from "node:assert/strict";
import { describe } from "node:test";

import { checkBothLooks } from "./axe.js";
import { shows } from "./browser.js";
import { api, eventually, run, things } from "./cluster.js";
import { use } from "./use.js";

/** Runs a pipeline file to its end, and returns the pipeline's id. */
async function runPipeline(file) {
  const { id } = await api("pipelines/run", { file });
  await eventually(
    () => api(`pipelines/${id}`),
    (pipeline) => pipeline.completed_at,
  );
  return id;
}

const BUILD = `name = "broken"
jobs.sources.run = "true"
jobs.lint = {depends_on = ["sources"], run = "echo excused; exit 1", allow_failure = true}
jobs.compile = {depends_on = ["sources"], run = "seq 500; printf '1%%\\\\r2%%\\\\n'; echo 'error: no such symbol'; exit 2"}
jobs.package = {depends_on = ["compile"], run = "true"}
`;

// `slow` ends after `quick` on any machine, because it waits for a file that `quick` writes.
const SLOW = `name = "slow"
jobs.sources.run = "true"
jobs.quick = {depends_on = ["sources"], run = "touch ${process.env.HOME}/quick-${process.pid}"}
jobs.slow.depends_on = ["sources"]
jobs.slow.run = 'until [ -e ${process.env.HOME}/quick-${process.pid} ]; do sleep 0.1; done; sleep 2; [ "$HODEI_ATTEMPT" = 2 ]'
jobs.slow.retry = {failure = 1, backoff_initial = "1s"}
jobs.package = {depends_on = ["quick", "slow"], array = {count = 2}, run = "true"}
`;

describe("pipelines", { concurrency: 2 }, () => {
  use("the end of the failed job's log stands beside the graph", "", async (page) => {
    await page.go(`pipelines/${await runPipeline(BUILD)}`);
    const failure = page.getByRole("region", { name: "First failure" });
    await failure.getByText("error: no such symbol").waitFor();
    assert.deepEqual((await failure.locator("pre div div").allTextContents()).slice(-3), ["500", "2%", "error: no such symbol"]);
    assert.match(await failure.locator("header").textContent(), /^compile.*exit code 2/);

    const [graph, log] = [await page.locator(".graph").boundingBox(), await failure.boundingBox()];
    assert.ok(graph.x + graph.width <= log.x && graph.y === log.y, JSON.stringify({ graph, log }));
    assert.ok(await page.locator(".graph").evaluate((graph) => graph.scrollWidth <= graph.clientWidth));
    await checkBothLooks(page, "a failed pipeline");

    await failure.getByRole("link", { name: "Whole log" }).click();
    await page.locator("h1", { hasText: "compile" }).waitFor();
  });

  use("a failed array shows the log of a failed task", "", async (page) => {
    const file = `name = "shards"\njobs.test = {array = {count = 3}, run = 'echo "shard $HODEI_TASK_ID"; [ $HODEI_TASK_ID != 1 ]'}`;
    await page.go(`pipelines/${await runPipeline(file)}`);
    await page.locator(".failure", { hasText: /^test\[1\].*shard 1/ }).waitFor();
  });

  use("the timeline shows waits, attempts and the critical path", "", async (page) => {
    await page.go(`pipelines/${await runPipeline(SLOW)}`);
    await page.getByRole("link", { name: "Timeline" }).click();
    await page.getByText("Critical path: sources → slow → package.").waitFor();
    assert.deepEqual(await page.locator(".lane.critical .label").allTextContents(), ["sources", "slow", "package"]);
    await checkBothLooks(page, "a pipeline's timeline");

    // The arrow keys lead through the phases of the job that was retried.
    const tooltip = page.locator("#tooltip");
    await page.getByRole("application").press("Home");
    while (!(await tooltip.textContent()).startsWith("slow")) await page.keyboard.press("ArrowDown");
    await page.keyboard.press("Home");
    const phases = [];
    for (let n = 0; n < 9; n++) {
      phases.push(await tooltip.textContent());
      await page.keyboard.press("ArrowRight");
    }
    assert.match(phases.join(), /for dependencies.*one: sources.*without success.*Attempt 1.*backoff.*Ran \d.*Attempt 2/);

    await page.keyboard.press("Enter");
    await page.locator("h1", { hasText: "Jobs slow" }).waitFor();
  });

  use("a private pipeline, whose dependencies are hidden, claims no critical path", "", async (page) => {
    const id = await runPipeline(BUILD);
    const pipeline = { ...(await api(`pipelines/${id}`)), redacted: true };
    await page.route(`**/api/v1/pipelines/${id}`, (route) => route.fulfill({ json: pipeline }));
    await page.go(`pipelines/${id}?tab=timeline`);

    await page.locator(".legend").getByText("Waited", { exact: true }).waitFor();
    assert.equal(await page.locator(".path, .lane.critical").count(), 0);
  });
});

describe("results", { concurrency: 2 }, () => {
  const column = (page, n) => page.locator(`tbody td:nth-child(${n})`).allTextContents();
  const lists = (page, n, wanted) =>
    eventually(
      () => column(page, n),
      (shown) => shown.slice(0, wanted.length).join() === wanted.join(),
    );

  use("the values of tasks are columns that sort as numbers", "", async (page) => {
    const command = 'set -- none 10 9 1e-3 nan -2.5; shift $HODEI_TASK_ID; [ -z "$1" ] || echo "loss=$1" >> "$HODEI_VALUES"';
    const job = await run({ spec: { run: command, array: { count: 6 } } });
    await page.go(`jobs/${job.id}`);
    await lists(page, 3, ["10", "9", "1e-3", "nan", "-2.5", ""]);

    await page.getByRole("link", { name: "loss" }).click();
    await lists(page, 3, ["-2.5", "1e-3", "9", "10", "nan", ""]);
    await page.getByRole("link", { name: "loss" }).click();
    await lists(page, 3, ["10", "9", "1e-3", "-2.5", "nan", ""]);
    assert.equal(await page.getByRole("columnheader", { name: "loss" }).getAttribute("aria-sort"), "descending");
    await checkBothLooks(page, "sorted tasks");
  });

  use("sorting covers all pages of tasks, up to a bound that the page states", "", async (page) => {
    // The array appears to have tasks without end, each with a higher score than the one before.
    const [task] = (await api(`jobs/${things.scan}/tasks`)).items;
    await page.route(/\/tasks\?/, (route) => {
      const query = new URL(route.request().url()).searchParams;
      const [first, length] = [Number(query.get("cursor")), Number(query.get("limit"))];
      const items = Array.from({ length }, (_, n) => ({ ...task, number: first + n, values: { score: String(first + n) } }));
      return route.fulfill({ json: { items, next_cursor: String(first + length) } });
    });

    await page.go(`jobs/${things.scan}?sort=score&order=descending`);
    await page.getByText("Only the first 10,000 tasks are sorted").waitFor();
    await lists(page, 1, ["9999", "9998"]);
    await page.getByRole("link", { name: "Next" }).click();
    await lists(page, 1, ["9899", "9898"]);
  });

  use("only real PNG and JPEG files have a preview", "", async (page) => {
    const encoded = (type) =>
      page.evaluate((type) => {
        const canvas = Object.assign(document.createElement("canvas"), { width: 30, height: 20 });
        return canvas.toDataURL(type).split(",")[1];
      }, type);
    const script = `mkdir out; cd out
      echo ${await encoded("image/png")} | base64 -d > plot.png
      echo ${await encoded("image/jpeg")} | base64 -d | tee photo.JPG > misnamed.png
      echo '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"/>' | tee vector.svg page.html > vector.png
      head -c 12 plot.png > cut.png
      cp plot.png large.png; truncate -s 11M large.png`;
    const job = await run({ spec: { run: script, outputs: ["out"] } });
    await page.go(`jobs/${job.id}?tab=files`);

    const preview = (name) => page.getByRole("button", { name: `Preview out/${name}` });
    for (const [name, type] of [
      ["plot.png", "png"],
      ["photo.JPG", "jpeg"],
      ["misnamed.png", "jpeg"],
    ]) {
      await preview(name).click();
      const image = page.getByRole("dialog").getByRole("img");
      assert.ok((await image.getAttribute("src")).startsWith(`data:image/${type};base64,`), name);
      assert.equal(await image.evaluate((image) => image.naturalWidth), 30);
      if (type === "png") await checkBothLooks(page, "a preview");
      await page.getByRole("button", { name: "Close" }).click();
    }

    for (const [name, problem] of [
      ["vector.png", "is not a PNG or JPEG image"],
      ["cut.png", "is damaged"],
    ]) {
      await preview(name).click();
      await page.getByText(`${name} ${problem}`).waitFor();
    }
    for (const name of ["vector.svg", "page.html", "large.png"]) assert.equal(await preview(name).count(), 0, name);
    assert.equal(await page.locator("dialog").count(), 0);
  });

  use("HTTP URLs in a log are links, and other schemes are not", "", async (page) => {
    const lines = [
      "Report (see https://example.org/a_(b)?c=1&d=2#e).",
      'Serving "http://[::1]:8888/", and http://localhost:\\033[1m6006\\033[0m/ too',
      "javascript:alert(1) file:///etc/passwd data:text/html,x http://",
    ];
    const job = await run(lines.map((line) => `printf '${line}\\n'`).join("\n"));
    await page.go(`jobs/${job.id}`);
    await shows(
      page,
      lines.map((line) => line.replace(/\\033\[\dm/g, "")),
    );

    const links = await page.locator(".log .text a").evaluateAll((links) => links.map((link) => [link.href, link.textContent, link.rel]));
    const urls = ["https://example.org/a_(b)?c=1&d=2#e", "http://[::1]:8888/", "http://localhost:6006/"];
    assert.deepEqual(
      links,
      urls.map((url) => [url, url, "noopener noreferrer"]),
    );
    await checkBothLooks(page, "a log with links");
  });
});
