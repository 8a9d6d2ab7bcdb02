// What people do with the page.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { after, before, describe, test } from "node:test";

import { browser, lines, open, shows, until } from "./browser.js";
import { api, cancel, eventually, gate, run, running, things } from "./cluster.js";

let chromium;
before(async () => (chromium = await browser()));
after(() => chromium.close());

/** A test with a page of its own. */
function use(name, path, work) {
  test(name, async () => {
    const page = await open(chromium, path);
    await work(page);
    await page.context().close();
  });
}

const shownJob = async (page) => api(`jobs/${/jobs\/(job_[\w-]+)/.exec(page.url())?.[1]}`);
const end = (id) => eventually(() => api(`jobs/${id}`), (job) => job.completed_at);
const given = (spec) => ({ command: { shell: { cmd: "true" } }, ...spec });

describe("jobs", { concurrency: 3 }, () => {
  use("a job from its file to its log", "submit", async (page) => {
    const content = "echo '<b>bold</b> & <img src=x>'\necho second line\n";
    await page.getByLabel("Job file").fill(JSON.stringify({ name: "by-hand", command: { script: { content } } }));
    await page.getByText("The job file is valid").waitFor();
    await page.getByRole("button", { name: "Submit" }).dblclick();
    await page.locator("h1", { hasText: "by-hand" }).waitFor();
    await page.locator(".head .status", { hasText: "Completed" }).waitFor();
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
      env: { QUIET: "", WORDS: "a 'b' $c" }, retry: { infrastructure: 0, failure: 1, exit_codes: [3] }, labels: { urgent: "" }, priority: -2, queue: "lab", limits: ["quiet", "words"],
      constraints: [{ attribute: "label.zone", operator: "not_exists" }], resources: { cpu_cores: 0.5, memory_mb: 64 }, timeout: "90s",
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
    const id = execFileSync("bash", ["-c", command.replace("hodei-node", '"$HODEI_NODE"')], { encoding: "utf8" }).trim().split(/\s/).at(-1);
    const typed = await eventually(() => api(`jobs/${id}`), () => true);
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
    for (const work of [{ file, template: null }, { file: null, template: "kept" }]) {
      const given = { ...work, bundles: [], params: { a: "two\nlines" } };
      await api("schedules/kept", { cron: "0 3 29 2 *", work: given }, "PUT");
      await page.go("schedules");
      await page.go("schedules/kept");
      await page.locator(work.file ? "label.pairs" : ".params").waitFor();
      await page.locator("[name=cron]").fill("0 4 29 2 *");
      await page.getByRole("button", { name: "Save" }).click();
      assert.deepEqual((await eventually(() => api("schedules/kept"), ({ cron }) => cron === "0 4 29 2 *")).work, given);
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
    const [sent] = await Promise.all([page.waitForRequest(/pipelines\/run/), page.getByRole("button", { name: "Run", exact: true }).click()]);
    assert.deepEqual(sent.postDataJSON().params, { end: "", hosts: "a\nc" });
    await page.locator(".head .status").waitFor();
    await api("templates/odd", undefined, "DELETE");
  });

  use("a refusal can be read", "limits", async (page) => {
    await page.getByLabel("limit", { exact: true }).fill("a/b");
    await page.getByRole("button", { name: "Set" }).click();
    const colours = await page.locator(".notice.bad").evaluate((notice) => [getComputedStyle(notice).color, getComputedStyle(notice).backgroundColor]);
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
    await page.getByText("It joins the queue when somebody starts it.").waitFor();
    await page.getByRole("button", { name: "Start" }).click();
    await page.locator(".head .status", { hasText: "Running" }).waitFor();
    await page.getByRole("button", { name: "Cancel" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();
    await page.locator(".head .status", { hasText: "Cancelled" }).waitFor();
  });

  use("new jobs appear at once, and a selection is cancelled and retried", "jobs", async (page) => {
    const made = await Promise.all(["first-new", "second-new"].map((name) => running(name)));
    const choose = async () => {
      for (const { id } of made) await page.locator("tr", { has: page.locator(`a[href*="${id}"]`) }).getByRole("checkbox").check();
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

describe("lists", { concurrency: 3 }, () => {
  use("filters stand in the address, and older jobs are one link away", "jobs", async (page) => {
    await page.getByRole("link", { name: "Older" }).click();
    await page.getByRole("link", { name: "Newest" }).waitFor();
    assert.ok(await page.locator("tbody tr").count() > 30);
    await page.getByRole("button", { name: "Failed" }).click();
    await until(page, () => location.hash === "#/jobs?status=FAILED%2CTIMEOUT");
    await until(page, () => [...document.querySelectorAll("tbody tr .status")].every((status) => /Failed|Timeout/.test(status.textContent)));
    await page.keyboard.press("/");
    await page.keyboard.type("no-such-job");
    await page.keyboard.press("Enter");
    await page.getByText("No job matches these filters.").waitFor();
  });

  use("filters take what the page shows, and stay after a mistake", "jobs", async (page) => {
    const filter = async (path, name, value) => {
      await page.go(path);
      await page.locator(".filters label", { hasText: name }).locator("input").fill(value);
      await page.keyboard.press("Enter");
    };
    const worker = things.worker.slice(-8);
    for (const [path, name, value] of [["jobs", "worker", worker], ["jobs", "pipeline", "nightly"], ["jobs", "label", "urgent="], ["events", "job", things.build.slice(-8)], ["events", "job", "build"], ["events", "worker", worker]]) {
      await filter(path, name, value);
      await until(page, (value) => decodeURIComponent(location.hash).includes(`=${value}`), value);
      await page.locator("tbody tr").first().waitFor();
    }
    await filter("jobs", "worker", "nobody");
    await page.getByText("No job can match these filters.").waitFor();
    await filter("events", "job", "nothing");
    await page.getByText("No event can match these filters.").waitFor();
    assert.equal(await page.locator(".filters input").first().inputValue(), "nothing");
  });

  use("a label leads to its jobs", "jobs?name=build", async (page) => {
    await page.locator("tbody").getByRole("link", { name: "urgent" }).first().click();
    await page.locator("tbody tr", { hasText: "build" }).first().waitFor();
  });

  use("all jobs of a large pipeline, and all events, can be reached", `pipelines/${things.large}`, async (page) => {
    await page.locator(".facts", { hasText: "Jobs130" }).waitFor();
    assert.equal(await page.locator("tbody tr").count(), 100);
    await page.getByRole("link", { name: "Older" }).click();
    await until(page, () => document.querySelectorAll("tbody tr").length === 30);
    await page.getByRole("button", { name: "Completed" }).click();
    await page.getByText("No job of the pipeline is in this state.").waitFor();

    await page.go("events");
    await page.getByRole("link", { name: "Older" }).click();
    await page.getByRole("link", { name: "Newest" }).waitFor();
    assert.ok(await page.locator("tbody tr").count() > 30);
  });

  use("what does not exist is said so", "jobs/nothing", async (page) => {
    await page.getByText("There is no such thing here.").waitFor();
    await page.evaluate(() => (location.hash = "#/nowhere"));
    await page.getByText("There is no such page.").waitFor();
  });
});

describe("arrays and pipelines", { concurrency: 3 }, () => {
  use("an array is one row, which leads to its tasks and their logs", "jobs?name=scan", async (page) => {
    await page.locator("tbody tr", { hasText: "11 succeeded, 1 failed" }).waitFor();
    assert.equal(await page.locator("tbody tr").count(), 1);
    await page.getByRole("link", { name: "scan" }).click();
    await until(page, () => document.querySelectorAll("tbody tr").length === 12);
    await page.getByRole("button", { name: "Failed" }).click();
    await until(page, () => document.querySelectorAll("tbody tr").length === 1);
    await page.locator("tbody tr", { hasText: "exit code 1" }).getByRole("link", { name: "Log" }).click();
    await page.locator("h1", { hasText: "scan[7]" }).waitFor();
    await shows(page, ["task 7"]);
    await page.locator(".facts", { hasText: "7 of scan" }).getByRole("link", { name: "scan" }).click();
    await page.locator(".tasks", { hasText: "11 succeeded, 1 failed" }).waitFor();
  });

  use("a task is shown with its entry", "", async (page) => {
    const job = await run({ name: "files", spec: { run: "true", array: { entries: ["a.jpg", "b.jpg"] } } }, "submitted");
    await page.go(`jobs/${job.id}?tab=tasks`);
    await page.getByText("entry: b.jpg").waitFor();
  });

  use("the tasks of a large array are in pages, and its bar follows them", "", async (page) => {
    const { wait, open } = gate();
    const content = `[ "$HODEI_TASK_ID" = 1 ] || ${wait.replace("until", "! until")}`;
    const job = await run({ name: "wide", spec: { command: { script: { content } }, array: { count: 130, max_parallel: 1, max_fails: 1 } } }, "submitted");
    await page.go(`jobs/${job.id}?tab=tasks`);
    await page.locator(".tasks", { hasText: "1 succeeded, 1 running, 128 waiting" }).waitFor();
    assert.equal(await page.locator("tbody tr").count(), 100);
    await page.getByRole("link", { name: "Next" }).click();
    await until(page, () => document.querySelectorAll("tbody tr").length === 30);
    open();
    await page.locator(".tasks", { hasText: "1 succeeded, 1 failed, 128 cancelled" }).waitFor();
  });

  use("a pipeline is a graph of its jobs", `pipelines/${things.release}`, async (page) => {
    const nodes = await page.locator(".node").evaluateAll((nodes) => nodes.map((node) => [node.offsetLeft, node.textContent.replace(/, .*/, "")]));
    const column = (left) => nodes.filter((node) => node[0] === left).map(([, text]) => text).toSorted();
    const lefts = [...new Set(nodes.map(([left]) => left))].toSorted((a, b) => a - b);
    assert.deepEqual(lefts.map(column), [["compileCompleted"], ["check3 succeeded", "signFailed"], ["uploadSkipped"], ["tellCompleted"]]);
    await page.locator(".node.failed").focus();
    await page.keyboard.press("Enter");
    await page.locator("h1", { hasText: "sign" }).waitFor();
    await page.getByText("exit code 4").first().waitFor();
  });

  use("a pipeline file is checked, runs, is cancelled and retried", "pipelines", async (page) => {
    await page.getByText("Run a pipeline file").click();
    const { wait, open } = gate();
    const file = (after) => `name = "typed"\n[params]\nword = {type = "string"}\n[jobs.first]\nrun = """${wait}"""\n[jobs.second]\ndepends_on = ["${after}"]\nrun = "sleep 600"\n`;
    const said = page.locator(".run [role=status]");
    await page.getByLabel("File in TOML").fill(file("nothing"));
    await page.getByLabel("Parameters").fill("word");
    await page.getByRole("button", { name: "Check" }).click();
    await said.getByText("expected name=value").waitFor();
    await page.getByLabel("Parameters").fill("word=a=b");
    await page.getByRole("button", { name: "Run", exact: true }).click();
    await said.getByText("expected a job of this file").waitFor();
    await said.getByText("Line 7").waitFor();
    await page.getByLabel("File in TOML").fill(file("first"));
    await page.getByRole("button", { name: "Check" }).click();
    await said.getByText("The file is valid: 2 jobs").waitFor();
    await page.getByRole("button", { name: "Run", exact: true }).click();
    await page.locator(".node.running", { hasText: "first" }).waitFor();
    open();
    await page.locator(".node.running", { hasText: "second" }).waitFor();
    await page.locator(".node.completed", { hasText: "first" }).waitFor();
    const cancelled = page.url();
    await page.getByRole("button", { name: "Cancel", exact: true }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();
    await page.getByRole("button", { name: "Retry" }).click();
    await page.locator(".facts", { hasText: "Runs again" }).waitFor();
    await page.locator(".node.running, tbody tr", { hasText: "second" }).first().waitFor();
    assert.notEqual(page.url(), cancelled);
    await page.getByRole("button", { name: "Cancel", exact: true }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();
    await page.getByRole("button", { name: "Retry" }).waitFor();
  });
});

describe("what starts when", { concurrency: 3 }, () => {
  use("a template runs with the values of a form, and gets a new version", "templates/deploy", async (page) => {
    const file = await page.getByLabel("Pipeline file").inputValue();
    await page.getByRole("button", { name: "Run", exact: true }).click();
    await page.getByText("params.target").waitFor();
    await page.getByLabel("target").selectOption("production");
    await page.getByRole("button", { name: "Run", exact: true }).click();
    await page.locator("h1", { hasText: "deploy" }).waitFor();
    await page.getByRole("link", { name: "copy" }).click();
    await shows(page, ["to production"]);
    await page.go("templates/deploy");
    await page.getByLabel("Pipeline file").fill("jobs = 3");
    await page.getByRole("button", { name: "Save as a new version" }).click();
    await page.locator("[role=status]", { hasText: "expected" }).waitFor();
    await page.getByLabel("Pipeline file").fill(`${file}# changed\n`);
    await page.getByRole("button", { name: "Save as a new version" }).click();
    await page.locator("h1", { hasText: "deploy@2" }).waitFor();
    await page.locator("tbody").getByRole("link", { name: "1" }).click();
    await page.locator("h1", { hasText: "deploy@1" }).waitFor();
    assert.equal(await page.getByLabel("Pipeline file").inputValue(), file);
  });

  use("a schedule is tried, added, run, paused and removed", "schedules", async (page) => {
    await page.getByText("Add a schedule").click();
    await page.getByLabel("minute, hour").fill("61 2 * * *");
    await page.getByText("expected a minute from 0 to 59").waitFor();
    await page.getByLabel("minute, hour").fill("30 2 * * *");
    await page.getByLabel("time zone").fill("Europe/Madrid");
    await page.getByText(/Next: \d{4}-\d\d-\d\d 02:30, /).waitFor();
    await page.getByLabel("name").fill("by-hand");
    await page.getByLabel(/^starts/).selectOption("deploy");
    await page.getByLabel("target").selectOption("staging");
    await page.getByRole("button", { name: "Add", exact: true }).click();
    await page.locator("h1", { hasText: "by-hand" }).waitFor();
    await page.getByRole("button", { name: "Run now" }).click();
    await page.locator("tbody").getByRole("link").first().click();
    await page.locator("h1", { hasText: "deploy" }).waitFor();
    await page.locator(".head .status", { hasText: "Completed" }).waitFor();
    await page.go("schedules/by-hand");
    await page.getByRole("button", { name: "Pause" }).click();
    await page.locator(".head .status", { hasText: "Paused" }).waitFor();
    await page.getByRole("button", { name: "Remove" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Remove" }).click();
    await page.getByRole("heading", { name: "Schedules" }).waitFor();
    assert.equal(await page.getByRole("link", { name: "by-hand" }).count(), 0);
  });

  use("a job waits for a limit until it is raised", "", async (page) => {
    const spec = { command: { shell: { cmd: "sleep", args: ["600"] } }, limits: ["licence"] };
    const first = await run({ name: "first", spec }, "running");
    const second = await run({ name: "second", spec }, "submitted");
    await page.go(`jobs/${second.id}`);
    await page.getByText("as many jobs run as a limit allows").waitFor();
    await page.locator(".facts", { hasText: "licence: 1 of 1 job" }).waitFor();
    await page.getByRole("button", { name: "Change the priority" }).click();
    await page.getByRole("dialog").getByLabel("Priority").fill("7");
    await page.getByRole("dialog").getByRole("button", { name: "Change" }).click();
    await page.locator(".facts", { hasText: "Priority7" }).waitFor();
    await page.go("limits");
    await page.getByLabel("limit", { exact: true }).fill("licence");
    await page.getByLabel("jobs at once").fill("2");
    await page.getByRole("button", { name: "Set", exact: true }).click();
    await page.locator("tbody tr", { hasText: "licence" }).waitFor();
    await page.go(`jobs/${second.id}`);
    await page.locator(".head .status", { hasText: "Running" }).waitFor();
    await cancel(first, second);
    await page.go("limits");
    await page.getByRole("button", { name: "Remove licence" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Remove" }).click();
    await until(page, () => !document.querySelector("main")?.textContent?.includes("licence"));
  });
});

describe("logs", { concurrency: 3 }, () => {
  use("a log shows colours and progress, and goes on with the next attempt", "", async (page) => {
    const { wait, open } = gate();
    const content = `printf '10 %%\\r20 %%\\r\\033[1;31mfailed\\033[0m at 20 %%\\n'; echo "attempt $HODEI_ATTEMPT"; ${wait}; [ "$HODEI_ATTEMPT" = 2 ]; echo ends`;
    const job = await run({ spec: { command: { script: { content: `exec >&2; ${content}` } }, retry: { failure: 1, backoff_initial: "100ms" } } }, "running");
    await page.go(`jobs/${job.id}`);
    await page.locator(".bold", { hasText: /^failed$/ }).waitFor();
    await shows(page, ["failed at 20 %", "attempt 1"]);
    assert.equal(await page.locator(".log .stderr").count(), 2);
    await page.locator(".log .no").last().click();
    const link = page.url().split("#/")[1];
    open();
    await shows(page, ["failed at 20 %", "attempt 2", "ends"]);
    await page.go("jobs");
    await page.go(link);
    await page.locator(".marked", { hasText: "attempt 1" }).waitFor();
    await page.getByLabel("Attempt", { exact: true }).selectOption("2");
    await shows(page, ["failed at 20 %", "attempt 2", "ends"]);
  });

  use("the log of one attempt goes on while it runs", "", async (page) => {
    const { wait, open } = gate();
    const job = await running("attempt", `echo one; ${wait}; echo two`);
    await page.go(`jobs/${job.id}?tab=attempts`);
    await page.locator("tbody").getByRole("link", { name: "Log" }).click();
    await shows(page, ["one"]);
    open();
    await shows(page, ["one", "two"]);
    await cancel(job);
  });

  use("attempts that have ended say how", `jobs/${things.retried}?tab=attempts`, async (page) => {
    const rows = page.locator("tbody tr");
    await rows.nth(1).waitFor();
    assert.match((await rows.nth(0).textContent()) ?? "", /^2Completed/);
    assert.match((await rows.nth(1).textContent()) ?? "", /^1Failed.*exit code 1/);
    assert.equal(await page.locator("tbody [data-clock=since]").count(), 0, "no duration goes on");
  });

  use("a job without output says so", `jobs/${things.silent}`, async (page) => {
    await page.getByText("It wrote no output.").waitFor();
    await page.go(`jobs/${things.missing}`);
    await page.getByText("no-such-program: command not found").last().waitFor();
    await page.go(`jobs/${things.waiting}`);
    await page.getByText("no worker meets its constraints").waitFor();
    await page.getByRole("link", { name: "Log", exact: true }).click();
    await page.getByText("The job has not started.").waitFor();
  });

  use("a search finds, shows only hits, and a link leads to a line", "", async (page) => {
    const job = await run("for n in $(seq 3000); do [ $((n % 1000)) = 0 ] && echo needle $n || echo line $n; done; echo 'an error' >&2");
    await page.go(`jobs/${job.id}?line=1500`);
    await page.locator(".marked .no", { hasText: /^1500$/ }).waitFor();
    await page.getByLabel("Search the log").fill("needle \\d+");
    await page.getByText("No hits").waitFor();
    await page.getByRole("button", { name: "Regex" }).click();
    await page.getByText("2 of 3", { exact: true }).waitFor();
    await page.getByRole("button", { name: "Only hits" }).click();
    await shows(page, ["needle 1000", "needle 2000", "needle 3000"]);
    await page.locator(".log .no").first().click();
    await until(page, () => location.hash.endsWith("line=1000&attempt=1"));
    await page.getByRole("button", { name: "Only hits" }).click();
    await page.getByLabel("Times").selectOption("passed");
    await until(page, () => /^\+\d/.test(document.querySelector(".log .at")?.textContent ?? ""));
    await page.getByLabel("Search the log").fill("");
    await page.getByLabel("Streams").selectOption("stderr");
    await shows(page, ["an error"]);
    await page.getByLabel("Streams").selectOption("stdout");
    await until(page, () => /^3,000 of 3,001 lines/.test(document.querySelector(".log .foot")?.textContent?.replace(/^Attempt \d of \d/, "") ?? ""));
    const downloaded = page.waitForEvent("download");
    await page.getByRole("button", { name: "Download" }).click();
    assert.equal((await downloaded).suggestedFilename(), `${job.execution.id}_1.log`);
    assert.equal((await lines(page)).at(-1), "needle 3000");
  });

  use("the output of many jobs is merged and searched", `pipelines/${things.release}`, async (page) => {
    await page.getByRole("link", { name: "Output of all jobs" }).click();
    const lines = page.locator(".merged > div");
    await until(page, () => document.querySelectorAll(".merged > div").length === 3);
    assert.deepEqual((await lines.allTextContents()).toSorted(), ["check[1]check 1", "check[2]check 2", "check[3]check 3"]);
    await page.getByLabel("text").fill("check 2");
    await page.keyboard.press("Enter");
    await until(page, () => document.querySelectorAll(".merged > div").length === 1);
    await lines.getByRole("link").click();
    await page.locator(".marked", { hasText: "check 2" }).waitFor();
  });

  use("new lines are found, too", "", async (page) => {
    const { wait, open } = gate();
    const job = await running("searched", `echo needle 1; ${wait}; echo hay; echo needle 2`);
    await page.go(`jobs/${job.id}`);
    await page.getByLabel("Search the log").fill("needle");
    await page.getByText("1 of 1", { exact: true }).waitFor();
    await page.getByRole("button", { name: "Only hits" }).click();
    open();
    await shows(page, ["needle 1", "needle 2"]);
    await cancel(job);
  });
});

describe("the rest", { concurrency: 3 }, () => {
  use("keys lead through the page, and can be switched off", "", async (page) => {
    await page.keyboard.press("g");
    await page.keyboard.press("j");
    await page.getByRole("heading", { name: "Jobs" }).waitFor();
    await page.settled();
    await page.keyboard.press("j");
    await page.keyboard.press("x");
    const name = await page.locator("tbody tr.chosen .name").textContent();
    await page.keyboard.press("Enter");
    await page.locator("h1", { hasText: name ?? "" }).waitFor();
    await page.keyboard.press("?");
    await page.getByLabel("Use these keys").uncheck();
    await page.getByRole("button", { name: "Close" }).click();
    await page.keyboard.press("c");
    await page.keyboard.press("?");
    assert.equal(await page.getByRole("dialog").count(), 0);
    await page.locator("h1", { hasText: name ?? "" }).waitFor();
    await page.getByRole("button", { name: "Keys" }).click();
    await page.getByLabel("Use these keys").check();
    await page.getByRole("button", { name: "Close" }).click();
    await page.keyboard.press("c");
    await page.getByRole("heading", { name: "Submit a job" }).waitFor();
  });

  use("the header covers no focused row", "jobs", async (page) => {
    for (const width of [1440, 390]) {
      await page.setViewportSize({ width, height: 600 });
      const links = page.locator("tbody .name");
      await links.nth(60).focus();
      for (let n = 60; n > 30; n--) {
        await page.keyboard.press("k");
        const [top, below] = await page.evaluate(() => [document.activeElement?.getBoundingClientRect().top ?? 0, document.getElementById("top")?.getBoundingClientRect().bottom ?? 0]);
        assert.ok(top >= below, `row ${n} at ${width} pixels: ${top} < ${below}`);
      }
    }
  });

  use("a worker is drained and works again", "workers", async (page) => {
    const { items } = await api("workers");
    await page.go(`workers/${items.at(-1).id}`);
    await page.getByRole("button", { name: "Drain" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Drain" }).click();
    await page.getByRole("button", { name: "Let it work again" }).click();
    await page.getByRole("button", { name: "Drain" }).waitFor();
  });

  use("a key is made, shown once, signs in, and is revoked", "cluster", async (page) => {
    await page.getByLabel("name").fill("laptop");
    await page.getByRole("button", { name: "Make a key" }).click();
    const key = (await page.locator(".made code").textContent()) ?? "";
    const other = await open(chromium, "jobs", { key });
    await other.locator("tbody tr").first().waitFor();
    await page.getByRole("button", { name: "Revoke laptop" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Revoke" }).click();
    await page.getByText("The key is revoked").waitFor();
    await other.getByRole("heading", { name: "Sign in" }).waitFor();
    await other.context().close();
  });
});
