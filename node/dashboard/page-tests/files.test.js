// The Files tab, with outputs that real agents have kept.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";

import { browser, open } from "./browser.js";
import { api, eventually } from "./cluster.js";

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
    const saved = async (name) => {
      const [download] = await Promise.all([page.waitForEvent("download"), page.getByRole("button", { name }).click()]);
      return readFile(await download.path(), "utf8");
    };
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
    assert.deepEqual((await api(`jobs/${jobs.fit}[2]/files`)).items.map((file) => file.path), ["result.txt"]);
  } finally {
    await chromium.close();
  }
});
