// Logs are read, followed and searched.

import assert from "node:assert/strict";
import { describe } from "node:test";

import { lines, shows, until } from "./browser.js";
import { api, cancel, eventually, gate, run, running, things } from "./cluster.js";
import { end, use } from "./use.js";

describe("logs", { concurrency: 3 }, () => {
  use("a log shows colours and progress, and goes on with the next attempt", "", async (page) => {
    const { wait, open } = gate();
    const content = `printf '10 %%\\r20 %%\\r\\033[1;31mfailed\\033[0m at 20 %%\\n'; echo "attempt $HODEI_ATTEMPT"; ${wait}; [ "$HODEI_ATTEMPT" = 2 ]; echo ends`;
    const job = await run(
      { spec: { command: { script: { content: `exec >&2; ${content}` } }, retry: { failure: 1, backoff_initial: "100ms" } } },
      "running",
    );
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

  use("a progress bar is one line, while it runs and afterwards", "", async (page) => {
    const [first, second] = [gate(), gate()];
    // The agent sends this in pieces of 64 KiB.
    const hours = `echo begins; printf '\\r%-50s' {1..5000}`;
    const job = await running(
      "bar",
      `${hours}; printf '\\r\\033[K50 %%'; ${first.wait}; printf '\\r90 %%'; ${second.wait}; printf '\\r\\ndos\\r\\n'`,
    );
    await page.go(`jobs/${job.id}`);
    await shows(page, ["begins", "50 %"]);
    first.open();
    await shows(page, ["begins", "90 %"]);
    second.open();
    await shows(page, ["begins", "90 %", "dos"]);
    await cancel(job);
    await page.reload();
    await shows(page, ["begins", "90 %", "dos"]);
    await page.locator(".log .foot", { hasText: "3 lines" }).waitFor();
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
    assert.match((await rows.nth(0).textContent()) ?? "", /^2Succeeded/);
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
    // The agent reads two pipes, so without the gate the error could overtake other lines and shift their numbers.
    const { wait, open } = gate();
    const print = "for n in $(seq 3000); do [ $((n % 1000)) = 0 ] && echo needle $n || echo line $n; done";
    const job = await run(`${print}; ${wait}; echo 'an error' >&2`, "running");
    await eventually(
      () => api(`executions/${job.execution.id}/logs/lines?tail=1`),
      ({ items }) => items[0]?.sequence === 3000,
    );
    open();
    await end(job.id);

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
    await until(page, () =>
      /^3,000 of 3,001 lines/.test(document.querySelector(".log .foot")?.textContent?.replace(/^Attempt \d of \d/, "") ?? ""),
    );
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

  use("the end of a long line can be reached, and a search scrolls to its hit", "", async (page) => {
    const job = await run("printf '%0300d: the cause\\n%09000d needle\\n' 0 0");
    const isEndVisible = (row) => {
      const range = new Range();
      range.selectNodeContents(document.querySelectorAll(".log .text")[row]);
      const text = range.getBoundingClientRect();
      const box = document.querySelector(".lines").getBoundingClientRect();
      return text.right > box.left && text.right <= box.right;
    };

    await page.go(`jobs/${job.id}`);
    await page.getByRole("button", { name: "4,007 more characters" }).waitFor();
    await page.locator(".lines").evaluate((box) => (box.scrollLeft = 1500));
    await until(page, isEndVisible, 0);

    await page.getByLabel("Search the log").fill("needle");
    await shows(page, [`${"0".repeat(300)}: the cause`, `${"0".repeat(9000)} needle`]);
    await until(page, isEndVisible, 1);
  });

  use("a line is one row, however it arrives", "", async (page) => {
    const gates = [gate(), gate(), gate()];
    const [first, second, third] = gates.map(({ wait }) => wait);
    const job = await running(
      "pieces",
      `printf 'login '; ${first}; echo slow >&2; ${second}; printf '... '; ${third}; echo passed; echo end`,
    );
    const whole = ["login ... passed", "slow", "end"];

    await page.go(`jobs/${job.id}`);
    for (const [n, shown] of [["login "], ["login ", "slow"], ["login ... ", "slow"]].entries()) {
      await shows(page, shown);
      gates[n].open();
    }
    await shows(page, whole);
    await cancel(job);

    await page.go(`logs?job=${job.id}`);
    await page.locator(".merged > div").first().waitFor();
    assert.deepEqual(await page.locator(".merged > div > span").allTextContents(), whole);

    await page.go(`jobs/${job.id}`);
    await page.locator(".log .foot", { hasText: "3 lines" }).waitFor();
    await page.getByLabel("Streams").selectOption("stdout");
    await shows(page, ["login ... passed", "end"]);
  });

  use("a hit shows its whole line, also far from the end of the log", "", async (page) => {
    // The agent cuts this line into two pieces, and the hit is in the second.
    const job = await run("seq 2000; printf 'begin%070000dneedle\\n' 0; seq 2000");
    await page.go(`jobs/${job.id}`);
    await page.getByRole("button", { name: "Only hits" }).click();
    await page.getByLabel("Search the log").fill("needle");
    await shows(page, [`begin${"0".repeat(70_000)}needle`]);
    await page.getByText("1 hit", { exact: true }).waitFor();

    await page.getByRole("button", { name: "Only hits" }).click();
    await page.getByRole("button", { name: "Next hit" }).click();
    await until(page, () => {
      const hit = document.querySelector(".log .hit");
      const texts = [hit?.previousSibling, hit?.nextSibling].map((row) => row?.querySelector(".text").textContent);
      return texts.join() === "2000,1";
    });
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
