// A user's session leaves nothing in the browser, however it ends.

import assert from "node:assert/strict";
import { test } from "node:test";

import { api, cluster } from "./cluster.js";
import { openWith } from "./use.js";

const DRAFT = "private draft";

const newKey = (name) => api("keys", { name, scope: "admin" });

async function signIn(page, key) {
  await page.getByLabel("API key").fill(key);
  await page.getByRole("button", { name: "Sign in" }).click();
}

/** Returns two tabs with drafts. `cached` stands for everything that the scripts of a tab keep in memory. */
async function tabsWithDrafts(key) {
  const first = await openWith(key, "pipelines");
  await first.getByText("Run a pipeline file").click();
  await first.locator("#file").fill(DRAFT);

  const second = await first.context().newPage();
  await second.goto(`${cluster.url}#/submit`);
  await second.locator("#file").fill(DRAFT);

  for (const tab of [first, second]) await tab.evaluate(() => Object.assign(window, { cached: true }));
  await first.evaluate(() => localStorage.setItem("other application", "stays"));
  return [first, second];
}

/** Waits until the tabs have dropped their memory, and checks that only the items of these `names` are stored. */
async function expectOnly(tabs, names) {
  for (const tab of tabs) {
    await tab.waitForFunction(() => !("cached" in window) && document.querySelector("h1"));
    const stored = await tab.evaluate(() => [localStorage, sessionStorage].flatMap(Object.keys));
    assert.deepEqual(stored.sort(), [...names, "other application"]);
  }
}

const ENDINGS = {
  "signing out": (page) => page.getByRole("button", { name: "Sign out" }).click(),
  "the end of the key": (_, key) => api(`keys/${key.id}`, undefined, "DELETE"),
};

for (const [ending, end] of Object.entries(ENDINGS)) {
  test(`${ending} leaves nothing for the next user, in any tab`, async () => {
    const [key, next] = await Promise.all(["ending", "next"].map(newKey));
    const [first, second] = await tabsWithDrafts(key.key);

    await end(first, key);
    await expectOnly([first, second], []);

    await signIn(first, next.key);
    assert.notEqual(await second.locator("#file").inputValue(), DRAFT);
    await first.context().close();
  });
}

test("a link with another key leaves nothing of the session before it, and one with the same key keeps the drafts", async () => {
  const [key, next] = await Promise.all(["replaced", "linked"].map(newKey));
  const [first, second] = await tabsWithDrafts(key.key);

  await first.goto(`${cluster.url}#key=${key.key}&/submit`);
  await first.getByRole("button", { name: "Submit" }).waitFor();
  assert.equal(await first.locator("#file").inputValue(), DRAFT);

  await first.evaluate((key) => (location.hash = `#key=${key}&/jobs`), next.key);
  await expectOnly([first], ["hodei.key"]);
  await second.waitForFunction(() => !("cached" in window));
  assert.notEqual(await second.locator("#file").inputValue(), DRAFT);
  await first.context().close();
});
