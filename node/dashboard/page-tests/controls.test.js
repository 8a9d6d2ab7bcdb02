// The keyboard, workers and API keys.

import assert from "node:assert/strict";
import { describe } from "node:test";

import { api } from "./cluster.js";
import { openWith, use } from "./use.js";

describe("controls", { concurrency: 3 }, () => {
  use("keys lead through the page, and can be switched off", "", async (page) => {
    await page.keyboard.press("g");
    await page.keyboard.press("j");
    await page.getByRole("heading", { name: "Jobs" }).waitFor();
    await page.settled();
    await page.keyboard.press("j");
    await page.keyboard.press("x");
    const name = await page.locator("tbody tr:has(:checked) .name").textContent();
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
        const [top, below] = await page.evaluate(() => [
          document.activeElement?.getBoundingClientRect().top ?? 0,
          document.getElementById("top")?.getBoundingClientRect().bottom ?? 0,
        ]);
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
    await page.getByRole("button", { name: "Create a key" }).click();
    const key = (await page.locator(".made code").textContent()) ?? "";
    const other = await openWith(key, "jobs");
    await other.locator("tbody tr").first().waitFor();
    await page.getByRole("button", { name: "Revoke laptop" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Revoke" }).click();
    await page.getByText("The key is revoked").waitFor();
    await other.getByRole("heading", { name: "Sign in" }).waitFor();
    await other.context().close();
  });
});
