// The Files tab, with outputs that real agents have kept.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";

import { browser, open } from "./browser.js";
import { api, eventually, run } from "./cluster.js";

const FILE = `name = "sweep"
[jobs.fit]
array = {ids = "1-2"}
run = 'echo "result $HODEI_TASK_ID" > result.txt'
outputs = ["result.txt"]
[jobs.collect]
inputs = [{job = "fit", to = "all"}]
run = "cat all/*/result.txt > sum.txt"
outputs = ["sum.txt"]
`;

test("the files of a pipeline and its jobs are listed and downloaded", async () => {
  const { id } = await api("pipelines/run", { file: FILE });
  const chromium = await browser();
  try {
    const page = await open(chromium, `pipelines/${id}?tab=files`);
    const names = () => page.getByRole("table", { name: "Files" }).locator("td.main").allTextContents();
    const lists = (...wanted) => eventually(names, (shown) => shown.toSorted().join() === wanted.join());
    const saved = (name) => downloaded(page, name);
    await lists("collect/sum.txt", "fit/1/result.txt", "fit/2/result.txt");
    assert.equal(await saved("Download collect/sum.txt"), "result 1\nresult 2\n");
    assert.match(await saved("Download all"), /fit\/2\/result\.txt\0.*result 2\n/s);

    const jobs = Object.fromEntries((await api(`pipelines/${id}/jobs`)).items.map((job) => [job.name, job.id]));
    await page.go(`jobs/${jobs.collect}?tab=files`);
    await lists("sum.txt");
    await page.getByRole("button", { name: "Inputs" }).click();
    await lists("all/1/result.txt", "all/2/result.txt");

    // A page may end between two tasks, and a task alone has no folder.
    const { next_cursor: cursor } = await api(`jobs/${jobs.fit}/files?limit=1`);
    await page.go(`jobs/${jobs.fit}?tab=files&cursor=${cursor}`);
    await lists("2/result.txt");
    assert.deepEqual(
      (await api(`jobs/${jobs.fit}[2]/files`)).items.map((file) => file.path),
      ["result.txt"],
    );
  } finally {
    await chromium.close();
  }
});

async function downloaded(page, name) {
  const [download] = await Promise.all([page.waitForEvent("download"), page.getByRole("button", { name }).click()]);
  return readFile(await download.path(), "utf8");
}

// Each attempt adds a line to its checkpoint, and exits with 0 when it times out.
const TRAINING = `name = "resumed"
run = 'trap "exit 0" TERM; echo step >> ckpt/steps; cp ckpt/steps report; sleep 600 & wait'
checkpoint = "ckpt"
outputs = ["report"]
timeout = "5s"
retry.timeout = 1
`;

test("a job shows its checkpoint and the outputs of each attempt, and a retry resumes from the chosen checkpoint", async () => {
  const job = await run({ file: TRAINING });
  const chromium = await browser();
  try {
    const page = await open(chromium, `jobs/${job.id}?tab=attempts`);
    await page.getByRole("link", { name: "1 file" }).last().click();
    await page.getByText("from attempt 1").waitFor();
    assert.equal(await downloaded(page, "Download report"), "step\n");

    await page.getByRole("combobox", { name: "attempt" }).selectOption("Newest");
    await page.getByText("from attempt 2").waitFor();
    assert.equal(await downloaded(page, "Download report"), "step\nstep\n");

    await page.getByRole("button", { name: "Checkpoint" }).click();
    assert.equal(await downloaded(page, "Download ckpt/steps"), "step\nstep\n");

    await page.getByRole("button", { name: "Retry" }).click();
    await page.getByLabel("Resume from").selectOption("previous");
    await page.getByRole("textbox", { name: "Timeout" }).fill("1h");
    await page.getByRole("dialog").getByRole("button", { name: "Retry" }).click();
    await page.getByText("Runs again").waitFor();

    const retry = await api(page.url().split("#/")[1]);
    await api(`jobs/${retry.id}/cancel`, {});
    assert.equal(retry.spec.timeout, "1h");
    assert.equal(retry.checkpoints.at(-1).digest, job.checkpoints[1].digest);
    assert.ok(retry.checkpoints.every(({ digest }) => digest !== job.checkpoints[0].digest));
  } finally {
    await chromium.close();
  }
});
