// Jobs are submitted, changed, cancelled and retried.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { describe } from "node:test";

import { shows, until } from "./browser.js";
import { api, cancel, eventually, run, running, things } from "./cluster.js";
import { end, given, shownJob, use } from "./use.js";

describe("jobs", { concurrency: 3 }, () => {
  use("a waiting job shows its expected start, and the timeout that would start it now", "", async (page) => {
    const explanation = await api(`jobs/${things.waiting}/explain`);
    await page.route(/\/explain$/, (route) => {
      const start = { kind: "expected", at: new Date(Date.now() + (130 * 60 + 25) * 1000).toISOString() };
      return route.fulfill({ json: { ...explanation, start, backfill_timeout: "35m", overdue: true } });
    });
    await page.go(`jobs/${things.waiting}`);
    await page.getByText("The job is overdue.").waitFor();
    await page.getByText("in about 2 h 10 min").waitFor();
    await page.getByText("With --timeout 35m or less, it would start now.").waitFor();
  });

  use("a job from its file to its log", "submit", async (page) => {
    const content = "echo '<b>bold</b> & <img src=x>'\necho second line\n";
    await page.getByLabel("Job file").fill(JSON.stringify({ name: "by-hand", command: { script: { content } } }));
    await page.getByText("The job file is valid").waitFor();
    await page.getByRole("button", { name: "Submit" }).dblclick();
    await page.locator("h1", { hasText: "by-hand" }).waitFor();
    await page.locator(".head .status", { hasText: "Succeeded" }).waitFor();
    await shows(page, ["<b>bold</b> & <img src=x>", "second line"]);
    await page.go("jobs?name=by-hand");
    await page.getByRole("link", { name: "by-hand" }).waitFor();
    assert.equal(await page.locator("tbody tr").count(), 1, "a double click submits one job");
  });

  use("a job file is checked while somebody types", "submit", async (page) => {
    for (const example of ["Script", "Program", "Retries"]) {
      await page.getByRole("button", { name: example, exact: true }).click();
      await page.locator("#verdict", { hasText: example === "Script" ? "It fits on" : "valid" }).waitFor();
    }
    const editor = page.getByLabel("Job file");
    await editor.fill('name = "typed"\ntimout = "1m"\n[command.script]\ncontent = "true"');
    await page.getByText("expected one of `name`").waitFor();
    await page.getByText("Line 2").waitFor();
    assert.ok(await page.getByRole("button", { name: "Submit" }).isDisabled());
    await editor.fill("name: typed\ncommand:\n  shell: {cmd: [true]}\n");
    await page.locator("#verdict", { hasText: "command.shell.cmd" }).waitFor();
    await editor.fill("name: typed\ncommand:\n  shell: {cmd: 'true'}\n");
    await page.getByText("The job file is valid").waitFor();
  });

  use("what runs again is the same job", "", async (page) => {
    const spec = given({
      env: { QUIET: "", WORDS: "a 'b' $c" },
      retry: { infrastructure: 0, failure: 1, exit_codes: [3] },
      labels: { urgent: "" },
      priority: -2,
      queue: "lab",
      limits: ["quiet", "words"],
      constraints: [{ attribute: "label.zone", operator: "not_exists" }],
      resources: { cpu_cores: 0.5, memory_mb: 64 },
      timeout: "90s",
    });
    const job = await run({ spec, description: "Tells nothing", pipeline_id: things.nightly, hold: false });
    await page.go(`jobs/${job.id}`);
    await page.getByRole("link", { name: "Change and run" }).click();
    await page.getByText("The job file is valid").waitFor();
    await page.getByRole("button", { name: "Submit" }).click();
    await until(page, (id) => /jobs\/job_/.test(location.hash) && !location.hash.includes(id), job.id);
    const again = await shownJob(page);
    assert.deepEqual([again.spec, again.description, again.pipeline_id], [job.spec, job.description, job.pipeline_id]);

    await page.go(`jobs/${job.id}?tab=definition`);
    const command = (await page.locator(".command code").textContent()) ?? "";
    const id = execFileSync("bash", ["-c", command.replace("hodei-node", '"$HODEI_NODE"')], { encoding: "utf8" })
      .trim()
      .split(/\s/)
      .at(-1);
    const typed = await eventually(
      () => api(`jobs/${id}`),
      () => true,
    );
    assert.deepEqual([typed.spec, typed.pipeline_id], [job.spec, job.pipeline_id], command);
  });

  use("only what can work is offered, and an array keeps its entries", "", async (page) => {
    const array = await run({ spec: { run: "exit 1", array: { entries: ["old", "older"] } } });
    await page.go(`jobs/${(await api(`jobs/${array.id}/tasks`)).items[0].job_id}`);
    await page.locator(".head .status", { hasText: "Failed" }).waitFor();
    assert.equal(await page.locator(".head .actions > *").count(), 0, "a task cannot run alone");
    await page.go(`jobs/${array.id}`);
    await page.getByRole("link", { name: "Change and run" }).click();
    await page.getByText("The job file is valid").waitFor();
    await page.getByRole("button", { name: "Submit" }).click();
    await until(page, (id) => /jobs\/job_/.test(location.hash) && !location.hash.includes(id), array.id);
    assert.deepEqual((await shownJob(page)).spec.array.entries, ["old", "older"]);
  });

  use("a schedule's form changes only what was typed, and asks before it replaces", "", async (page) => {
    const file = 'name = "p"\nparams.a.default = "x"\nparams.b.default = "y"\njobs.a.run = "true"';
    await api("templates/kept", { file }, "PUT");
    for (const work of [
      { file, template: null },
      { file: null, template: "kept" },
    ]) {
      const given = { ...work, bundles: [], params: { a: "two\nlines" } };
      await api("schedules/kept", { cron: "0 3 29 2 *", work: given }, "PUT");
      await page.go("schedules");
      await page.go("schedules/kept");
      await page.locator(work.file ? "label.pairs" : ".params").waitFor();
      await page.locator("[name=cron]").fill("0 4 29 2 *");
      await page.getByRole("button", { name: "Save" }).click();
      assert.deepEqual(
        (
          await eventually(
            () => api("schedules/kept"),
            ({ cron }) => cron === "0 4 29 2 *",
          )
        ).work,
        given,
      );
    }
    await page.go("schedules");
    await page.getByText("Add a schedule").click();
    await page.locator("[name=name]").fill("kept");
    await api("schedules/refreshes", { cron: "0 3 29 2 *", file }, "PUT");
    await page.getByRole("link", { name: "refreshes" }).waitFor();
    await page.getByRole("button", { name: "Add", exact: true }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Keep" }).click();
    assert.equal((await api("schedules/kept")).work.template, "kept");
    for (const path of ["schedules/kept", "schedules/refreshes", "templates/kept"]) await api(path, undefined, "DELETE");
  });

  use("a colleague's change neither replaces what was typed nor is overwritten unasked", "", async (page) => {
    const put = (run) => api("schedules/shared", { cron: "0 3 29 2 *", file: `run = "${run}"` }, "PUT");
    await put("first");
    await page.go("schedules/shared");
    await put("second");
    await until(page, () => /** @type {any} */ (document.querySelector("textarea.editor"))?.value.includes("second"));
    await page.locator("[name=cron]").fill("0 4 29 2 *");
    await put("third");
    await page.getByRole("button", { name: "Save" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Keep" }).click();
    assert.match((await api("schedules/shared")).work.file, /third/);

    const version = (run) => api("templates/shared", { file: `name = "p"\nparams.site.default = "prod"\njobs.a.run = "${run}"` }, "PUT");
    await version("first");
    await page.go("templates/shared");
    await page.getByLabel("site").fill("staging");
    await version("second");
    await page.locator("h1", { hasText: "shared@2" }).waitFor();
    assert.equal(await page.getByLabel("site").inputValue(), "staging");
    for (const path of ["schedules/shared", "templates/shared"]) await api(path, undefined, "DELETE");
  });

  use("an empty choice and a value of several lines reach the run", "", async (page) => {
    const params = 'params.end = {one_of = ["", "-prod"], default = "-prod"}\nparams.hosts.default = "a\\nb"';
    await api("templates/odd", { file: `name = "odd"\n${params}\njobs.a.run = "true"` }, "PUT");
    await page.go("templates/odd");
    await page.locator("[name='param.end']").selectOption("");
    await page.locator("[name='param.hosts']").fill("a\nc");
    const [sent] = await Promise.all([
      page.waitForRequest(/pipelines\/run/),
      page.getByRole("button", { name: "Run", exact: true }).click(),
    ]);
    assert.deepEqual(sent.postDataJSON().params, { end: "", hosts: "a\nc" });
    await page.locator(".head .status").waitFor();
    await api("templates/odd", undefined, "DELETE");
  });

  use("a refusal can be read", "limits", async (page) => {
    await page.getByLabel("limit", { exact: true }).fill("a/b");
    await page.getByRole("button", { name: "Set" }).click();
    const colours = await page
      .locator(".notice.bad")
      .evaluate((notice) => [getComputedStyle(notice).color, getComputedStyle(notice).backgroundColor]);
    assert.notEqual(...colours);
  });

  use("a large matrix is one box that names its failure", "", async (page) => {
    const file = `name = "wide"\njobs.test = {matrix.n = [1, 2, 3, 4, 5, 6, 7], env.N = "\${matrix.n}", run = '[ $N != 5 ]'}`;
    const { id } = await api("pipelines/run", { file });
    await page.go(`pipelines/${id}`);
    await page.locator(".node.failed", { hasText: "1 of 7 failed: test/5" }).waitFor();
    assert.equal(await page.locator(".node").count(), 1);
  });

  use("a failed job is retried once by a double click, and one that has succeeded runs again", `jobs/${things.test}`, async (page) => {
    await page.getByRole("button", { name: "Retry" }).dblclick();
    await until(page, (id) => !location.hash.includes(id), things.test);
    await page.getByText("Runs again", { exact: true }).waitFor();
    assert.equal((await api("jobs?name=test")).items.filter((job) => job.retry_of === things.test).length, 1);

    await page.go(`jobs/${things.silent}`);
    assert.equal(await page.getByRole("button", { name: "Retry" }).count(), 0);
    await page.getByRole("button", { name: "Run again" }).click();
    await until(page, (id) => !location.hash.includes(id), things.silent);
    assert.equal((await shownJob(page)).name, "silent");
  });

  use("a held job starts, and is cancelled", "", async (page) => {
    const job = await run({ name: "starts", command: "exec sleep 600", hold: true }, "submitted");
    await page.go(`jobs/${job.id}`);
    await page.getByText("Start runs it.").waitFor();
    await page.getByRole("button", { name: "Start" }).click();
    await page.locator(".head .status", { hasText: "Running" }).waitFor();
    await page.getByRole("button", { name: "Cancel" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();
    await page.locator(".head .status", { hasText: "Cancelled" }).waitFor();
  });

  use("new jobs appear at once, and a selection is cancelled and retried", "jobs", async (page) => {
    const made = await Promise.all(["first-new", "second-new"].map((name) => running(name)));
    const choose = async () => {
      for (const { id } of made)
        await page
          .locator("tr", { has: page.locator(`a[href*="${id}"]`) })
          .getByRole("checkbox")
          .check();
    };
    await choose();
    await page.getByRole("button", { name: "Cancel 2" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();
    await page.getByText("2 jobs cancelled").waitFor();
    for (const { id } of made) assert.equal((await end(id)).status, "CANCELLED");
    await choose();
    await page.getByRole("button", { name: "Retry 2" }).click();
    await page.getByText("2 jobs started again").waitFor();
    const again = (await api("jobs?limit=50")).items.filter((job) => made.some(({ id }) => id === job.retry_of));
    assert.equal(again.length, 2);
    await cancel(...again);
  });

  use("what has succeeded cannot be retried from the list", "jobs?name=silent", async (page) => {
    await page.getByRole("checkbox", { name: "Select silent" }).last().check();
    assert.ok(await page.getByRole("button", { name: "Retry" }).isDisabled());
  });
});
