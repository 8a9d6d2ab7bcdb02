// Checks a page with axe-core, and that the page fits its screen.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";

const AXE = await readFile(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");

/** Finds what assistive technology cannot use, and what is wider than the screen. `runOnly` selects one rule of axe-core. */
export async function check(page, name, runOnly = undefined) {
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(AXE);
  const { violations } = await page.evaluate((runOnly) => window.axe.run(document, { resultTypes: ["violations"], runOnly }), runOnly);
  const found = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
  assert.deepEqual(found, [], name);

  const excess = await page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth);
  assert.ok(excess <= 0, `${name} is ${excess} pixels wider than the screen`);
}

/** Checks the page as it is now on a phone in the dark theme, and on a desktop in the light one. */
export async function checkBothLooks(page, name) {
  for (const [colorScheme, width] of [
    ["dark", 390],
    ["light", 1440],
  ]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 900 });
    await page.settled();
    await check(page, `${name}, ${colorScheme}, ${width} pixels wide`);
  }
}
