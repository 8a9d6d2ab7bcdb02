// Keys that end, proxies that hold streams back, servers that are away, and large clusters. What a node cannot be brought to do is
// done in the browser.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import { browser, open, shows } from "./browser.js";
import { PATIENCE, api, cancel, cluster, counting, eventually, gate, running, things } from "./cluster.js";

let chromium;
before(async () => (chromium = await browser()));
after(() => chromium.close());

/** A test with a page of its own. */
function use(name, work, { path = "", ...options } = {}) {
  test(name, async () => {
    const page = await open(chromium, path, options);
    await work(page);
    await page.context().close();
  });
}

const hide = (page, hidden) =>
  page.evaluate((hidden) => {
    Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  }, hidden);
const wait = async (condition) => {
  for (const end = Date.now() + PATIENCE; !condition() && Date.now() < end;) await new Promise((resolve) => setTimeout(resolve, 50));
  assert.ok(condition(), String(condition));
};

describe("keys", { concurrency: 2 }, () => {
  use(
    "the key leaves the address bar, and links in other tabs are signed in",
    async (page) => {
      assert.equal(new URL(page.url()).hash, "#/jobs");
      const other = await page.context().newPage();
      await other.goto(`${cluster.url}#/workers`);
      await other.getByRole("heading", { name: "Workers" }).waitFor();
      await page.getByRole("button", { name: "Sign out" }).click();
      await other.getByRole("heading", { name: "Sign in" }).waitFor();
    },
    { path: "jobs" },
  );

  test("an ended key leads to sign-in and back", async () => {
    const [first, second] = await Promise.all(["first", "second"].map((name) => api("keys", { name, scope: "admin" })));
    const page = await open(chromium, "jobs?status=RUNNING", { key: first.key });
    await api(`keys/${first.id}`, undefined, "DELETE");
    await page.getByRole("heading", { name: "Sign in" }).waitFor();
    await page.getByLabel("API key").fill("wrong");
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.getByText("This key is not valid").waitFor();
    await page.getByLabel("API key").fill(second.key);
    await page.getByRole("button", { name: "Sign in" }).click();
    await page.getByRole("heading", { name: "Jobs" }).waitFor();
    assert.match(page.url(), /#\/jobs\?status=RUNNING$/);
    await page.context().close();
  });

  test("a key that may only read is offered no changes", async () => {
    const { key } = await api("keys", { name: "reader", scope: "read" });
    const page = await open(chromium, "jobs", { key });
    await page.locator("tbody tr").first().waitFor();
    for (const name of ["Cancel", "Retry"]) assert.equal(await page.getByRole("button", { name, exact: true }).count(), 0);
    assert.equal(await page.getByRole("link", { name: "Submit" }).count(), 0);
    await page.go(`workers/${things.worker}`);
    assert.equal(await page.getByRole("button", { name: "Drain" }).count(), 0);
    await page.context().close();
  });
});

describe("streams", { concurrency: 3 }, () => {
  use("a tab has one stream, and a hidden one polls without any", async (page) => {
    const streams = new Set();
    page.on("request", (request) => /\/stream/.test(request.url()) && streams.add(request));
    for (const event of /** @type {const} */ (["requestfinished", "requestfailed"])) page.on(event, (request) => streams.delete(request));
    const next = gate();
    const job = await running("seen", `echo one; ${next.wait}; echo two`);
    for (const address of ["jobs", "events", `jobs/${job.id}`, "workers", `jobs/${job.id}`]) {
      await page.go(address);
      await wait(() => streams.size === 1);
    }
    await shows(page, ["one"]);
    await hide(page, true);
    await wait(() => streams.size === 0);
    next.open();
    await hide(page, false);
    await shows(page, ["one", "two"]);
    await wait(() => streams.size === 1);
    await cancel(job);
  });

  use("a proxy that holds streams back leaves the page polling", async (page) => {
    await page.route(/\/stream/, () => {});
    const job = await counting(3);
    await page.go(`jobs/${job.id}`);
    await page.getByText("Polling").waitFor();
    await page.locator(".log .line").first().waitFor();
    job.resume();
    await shows(page, job.lines);
    await page.getByText("exit code 3").first().waitFor();
  });

  use("a stream that opens but sends nothing does not make a log look empty", async (page) => {
    await page.route(/\/logs\/stream/, (route) => route.fulfill({ contentType: "text/event-stream", body: ": waiting\n\n" }));
    const job = await running("silent stream");
    await eventually(
      () => api(`executions/${job.attempts[0].id}/logs/lines`),
      ({ items }) => items.length,
    );

    await page.go(`jobs/${job.id}`);
    await shows(page, ["one"]);
    await cancel(job);
  });

  use("a log has no gap and no repetition after the server was away", async (page) => {
    // The server ends the stream after what there is, and does not answer for a while.
    await page.route(/\/stream/, (route) => route.continue({ url: `${route.request().url()}&follow=false` }));
    const job = await counting();
    await page.go(`jobs/${job.id}`);
    await page.locator(".log .line").first().waitFor();
    await page.route(/\/api\//, (route) => route.abort("connectionrefused"));
    await page.getByText("Offline").waitFor();
    await page.getByText("The server does not answer.").first().waitFor();
    job.resume();
    await eventually(
      () => api(`jobs/${job.id}`),
      ({ attempts }) => attempts[0].log_count > 15,
    );
    await page.unrouteAll({ behavior: "ignoreErrors" });
    await shows(page, job.lines);
  });

  use(
    "everything works below a path",
    async (page) => {
      await page.locator(".log .line").first().waitFor();
    },
    { path: `jobs/${things.build}`, below: "tools/hodei/" },
  );
});

describe("a large cluster", { concurrency: 3 }, () => {
  use("a flood of events leaves the page polling", async (page) => {
    await page.route(/\/stream/, (route) => route.fulfill({ contentType: "text/event-stream", body: "data: {}\n\n".repeat(5000) }));
    await page.go("workers");
    await page.getByText("Polling").waitFor();
  });

  use(
    "workers that fill more than a page can be searched",
    async (page) => {
      assert.equal(await page.getByPlaceholder("host or id").count(), 0);
      await page.route(/\/api\/v1\/workers/, (route) => {
        const url = new URL(route.request().url());
        url.searchParams.set("limit", "2");
        return route.continue({ url: url.href });
      });
      await page.go("");
      await page.go("workers");
      await page.getByRole("link", { name: "Next" }).waitFor();
      const find = async (text) => {
        await page.getByPlaceholder("host or id").fill(text);
        await page.keyboard.press("Enter");
      };
      await find("nobody");
      await page.getByText("No worker can be shown.").waitFor();
      await find(things.worker.slice(-8));
      const rows = page.getByRole("table", { name: "Workers" }).locator("tbody tr");
      await rows.locator(`a[href*="${things.worker}"]`).waitFor();
      assert.equal(await rows.count(), 1);
    },
    { path: "workers" },
  );

  use("a page without a match does not deny that older jobs match", async (page) => {
    await page.route(/\/api\/v1\/jobs\?/, (route) => route.fulfill({ json: { items: [], next_cursor: "1.0" } }));
    for (const [address, text] of [
      ["jobs?status=FAILED", "Older jobs are on the next page."],
      ["", "None of the newest jobs has failed."],
      [`workers/${things.worker}`, "It has run none of the newest jobs."],
    ]) {
      await page.go(address);
      await page.getByText(text).waitFor();
    }
  });
});
