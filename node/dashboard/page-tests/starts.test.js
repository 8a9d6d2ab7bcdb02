// Templates, schedules and limits.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { shows, until } from "./browser.js";
import { api, cancel, run } from "./cluster.js";
import { enrol, hodei, openWith, use } from "./use.js";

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

  test("a template runs as its caller, and gets no secret that its caller or its author may not use", async () => {
    const [ana, bob] = await Promise.all(["ana", "bob"].map(enrol));
    hodei(["secret", "put", "hers", "--for", "ana"], "wonder");
    const file = (command) => `name = "read"\n[jobs.read]\nrun = '${command}'\nsecrets = [{name = "hers", env = "HERS"}]\n`;
    ana.hodei(["template", "put", "read", "-f", "-"], file("test $HERS = wonder"));
    const press = async (page, path) => {
      await page.go(path);
      await page.getByRole("button", { name: "Run", exact: true }).click();
    };
    const succeeds = async (path) => {
      await press(ana.page, path);
      await ana.page.locator(".head .status", { hasText: "Succeeded" }).waitFor();
      await ana.page.locator(".facts", { hasText: "Byana" }).waitFor();
    };
    await press(bob.page, "templates/read");
    await bob.page.getByText("bob may not use the secret hers").waitFor();
    await succeeds("templates/read");

    bob.hodei(["template", "put", "steal", "-f", "-"], file("true"));
    await press(ana.page, "templates/steal");
    await ana.page.getByText("bob may not use the secret hers, but put this version").waitFor();
    await ana.page.go("templates");
    await succeeds("templates/steal@1");

    const admin = await openWith(undefined, "security");
    await admin
      .locator("tr", { hasText: "hers" })
      .getByRole("cell", { name: /\bana\b/ })
      .waitFor();
    await admin.go("audit?who=bob&on=steal");
    await admin.locator("tr", { hasText: "Save template" }).getByRole("cell", { name: "bob", exact: true }).waitFor();
    assert.equal(await admin.getByRole("cell", { name: "ana", exact: true }).count(), 0);
    await admin.context().close();
    await Promise.all([ana, bob].map(({ page }) => page.context().close()));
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
    await page.locator(".head .status", { hasText: "Succeeded" }).waitFor();
    await page.go("schedules/by-hand");
    await page.getByRole("button", { name: "Pause" }).click();
    await page.locator(".head .status", { hasText: "Paused" }).waitFor();
    await page.getByRole("button", { name: "Remove" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Remove" }).click();
    await page.getByRole("heading", { name: "Schedules" }).waitFor();
    assert.equal(await page.getByRole("link", { name: "by-hand" }).count(), 0);
  });

  use("a running job is found by a part of its name, and extended", "jobs", async (page) => {
    const job = await run({ name: "ResNet-fifty", command: "exec sleep 600", spec: { timeout: "1h" } }, "running");
    await page.getByLabel("name", { exact: true }).fill("net-fif");
    await page.keyboard.press("Enter");
    await page.locator("tbody tr:only-child").getByRole("link", { name: "ResNet-fifty" }).click();

    await page.getByRole("button", { name: "Update" }).click();
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("Timeout").fill("1ms");
    await page.keyboard.press("Enter");
    await dialog.getByText("has already run").waitFor();
    await dialog.getByLabel("Timeout").fill("4d");
    await page.keyboard.press("Enter");
    await page.locator(".facts", { hasText: "Timeout4dTime left3d 23h" }).waitFor();
    await api(`jobs/${job.id}/cancel`, {});
  });

  use("a waiting job gets another fraction of a GPU", "", async (page) => {
    const job = await run({ name: "small", spec: { command: { shell: { cmd: "true" } }, resources: { gpu: 0.25 } } }, "submitted");
    await page.go(`jobs/${job.id}`);
    await page.getByText("0.25 GPUs").waitFor();
    await page.getByRole("button", { name: "Update" }).click();
    await page.getByRole("dialog").getByLabel("GPUs").fill("0.5");
    await page.keyboard.press("Enter");
    await page.getByText("0.5 GPUs").waitFor();
    await cancel(job);
  });

  use("a job waits for a limit until it is raised", "", async (page) => {
    const spec = { command: { shell: { cmd: "sleep", args: ["600"] } }, limits: ["licence"] };
    const first = await run({ name: "first", spec }, "running");
    const second = await run({ name: "second", spec }, "submitted");
    await page.go(`jobs/${second.id}`);
    await page.getByText("limit reached").waitFor();
    await page.locator(".facts", { hasText: "licence: 1 of 1 job" }).waitFor();
    await page.getByRole("button", { name: "Update" }).click();
    await page.getByRole("dialog").getByLabel("Priority").fill("7");
    await page.getByRole("dialog").getByRole("button", { name: "Update" }).click();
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

  use("a queue gets a limit on resources", "limits", async (page) => {
    await page.getByLabel("limit", { exact: true }).fill("queue:sweeps");
    await page.getByLabel("Memory").fill("64GiB");
    await page.getByLabel("GPUs").fill("4");
    await page.getByRole("button", { name: "Set", exact: true }).click();
    await page.locator("tbody tr", { hasText: /queue:sweeps.*0 MiB of 64 GiB0 of 4/ }).waitFor();
  });
});
