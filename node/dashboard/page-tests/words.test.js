// The page shows names instead of ids, and the node's own words for a reason.

import assert from "node:assert/strict";
import { describe } from "node:test";

import { until } from "./browser.js";
import { api, run, things } from "./cluster.js";
import { given, hodei, use } from "./use.js";

describe("words", { concurrency: 3 }, () => {
  use("jobs, pipelines and workers have their names", `jobs/${things.test}?tab=attempts`, async (page) => {
    const { hostname } = await api(`workers/${things.worker}`);
    await page.locator(".facts", { hasText: "Pipelinenightly" }).waitFor();
    await page.locator("tbody").getByRole("link", { name: hostname }).waitFor();

    const job = await run({ spec: given({ depends_on: [things.silent.replace("job_", "")] }) });
    await page.go(`jobs/${job.id}?tab=definition`);
    await page.locator(".facts", { hasText: "Depends onsilent" }).waitFor();

    await page.go(`events?job=${things.late}`);
    await page
      .locator("td.about", { hasText: "job late" })
      .filter({ hasText: `worker ${hostname}` })
      .first()
      .waitFor();
  });

  use("a reason has the node's words, and an older node's fields get the same", `jobs/${things.late}?tab=attempts`, async (page) => {
    const job = await api(`jobs/${things.late}?summary=true`);
    for (const [text, shown] of [
      [undefined, "timed out"],
      ["worded by the node", "worded by the node"],
    ]) {
      const attempts = job.attempts.map((attempt) => ({ ...attempt, reason: { ...attempt.reason, text } }));
      await page.route(/\/v1\/jobs\/[^/]+$/, (route) => route.fulfill({ json: { ...job, attempts } }));
      await page.go("limits");
      await page.go(`jobs/${job.id}?tab=attempts`);
      await page.getByRole("cell", { name: shown, exact: true }).waitFor();
    }
  });

  use("the buttons of a question say what they do", `jobs/${things.held}`, async (page) => {
    await page.getByRole("button", { name: "Cancel" }).click();
    const dialog = page.getByRole("dialog", { name: "Cancel the job “held”?" });
    assert.deepEqual(await dialog.getByRole("button").allTextContents(), ["Keep the job", "Cancel the job"]);
  });

  use("the audit log names requests and their objects, the newest first", "", async (page) => {
    const id = hodei(["job", "submit", "--hold", "--name", "audited", "--", "true"]);
    await api(`jobs/${id}/cancel`, {});
    await page.go(`audit?on=${id}`);
    await until(page, () => {
      const requests = [...document.querySelectorAll("td.main")].map((cell) => cell.innerText);
      return requests.join() === "Cancel job\naudited,Submit job\naudited";
    });
  });

  use("the pages of the audit log have each line once", "", async (page) => {
    // More lines than one response has were written within two seconds, three in each millisecond.
    const burst = Date.now() - 3_600_000;
    const lines = Array.from({ length: 1500 }, (_, n) => ({
      at: new Date(burst + Math.floor(n / 3)).toISOString(),
      did: "LimitService/PutLimit",
      on: String(n),
      result: "done",
    }));
    await page.route(/\/v1\/audit/, (route) => {
      const { since, until = "9", limit, cursor = 0 } = Object.fromEntries(new URL(route.request().url()).searchParams);
      const rest = lines.filter(({ at }) => at >= since && at < until).slice(Number(cursor));
      const next = rest.length > limit ? String(Number(cursor) + Number(limit)) : null;
      return route.fulfill({ json: { items: rest.slice(0, limit), next_cursor: next } });
    });
    const showsRange = (range) => {
      const objects = [...document.querySelectorAll("td.main small:not(.narrow)")].map((object) => object.textContent);
      return `${objects[0]}-${objects.at(-1)} (${objects.length})` === range;
    };

    await page.go("audit");
    await until(page, showsRange, "1499-1398 (102)");
    await page.getByRole("link", { name: "Older" }).click();
    await until(page, showsRange, "1397-1296 (102)");
  });
});
