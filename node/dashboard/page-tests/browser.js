// Debian's Chromium for the tests.
//
// HODEI_PAGE_FILES: a directory, such as node/dashboard/page, from which the page's scripts and styles are taken. This tries a changed
// page without a build.

import { existsSync } from "node:fs";
import { join } from "node:path";

import { chromium } from "playwright-core";

import { PATIENCE, cluster } from "./cluster.js";

const FILES = process.env.HODEI_PAGE_FILES;

/** A browser without a window. */
export const browser = () =>
  chromium.launch({
    executablePath: process.env.HODEI_CHROMIUM ?? "/usr/bin/chromium",
    args: process.getuid?.() === 0 ? ["--no-sandbox"] : [],
  });

/**
 * A page that is signed in. It fails the test if a script fails or the browser refuses something.
 * @param {import("playwright-core").Browser} browser
 * @param {string} [path]
 * @param {import("playwright-core").BrowserContextOptions & { key?: string, below?: string }} [options] `below` is a path below
 *   which a proxy serves everything
 */
export async function open(browser, path = "", { key = cluster.key, below = "", ...options } = {}) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
  const page = await context.newPage();
  page.setDefaultTimeout(PATIENCE);
  page.on("pageerror", (failure) => {
    throw failure;
  });
  page.on("console", (message) => {
    if (/Content Security Policy/.test(message.text())) throw new Error(message.text());
  });
  const inside = (request) => request.url().replace(cluster.url + below, cluster.url);
  if (below) await context.route(`${cluster.url}${below}**`, (route) => route.continue({ url: inside(route.request()) }));
  const serveFromDirectory = (route) => {
    // The node's index.html may preload a file that has been removed since the node was built.
    const path = join(FILES, new URL(inside(route.request())).pathname);
    return route.fulfill(existsSync(path) ? { path } : { status: 404 });
  };
  if (FILES) await context.route(/\.(js|css)$/, serveFromDirectory);
  // Requests without an answer yet, but for streams, which have no end.
  const open = new Set();
  page.on("request", (request) => /\/api\/(?!.*\/stream)/.test(request.url()) && open.add(request));
  for (const event of /** @type {const} */ (["requestfinished", "requestfailed"])) page.on(event, (request) => open.delete(request));
  const settled = async () => {
    for (let calm = 0; calm < 3; calm = open.size ? 0 : calm + 1) await page.evaluate(() => new Promise(requestAnimationFrame));
    await page.locator("h1, .empty").first().waitFor();
  };
  await page.goto(`${cluster.url}${below}#key=${key}&/${path}`);
  await settled();
  /** Goes to another page of the same tab and waits until it is complete. */
  const go = async (address) => {
    await page.evaluate((address) => (location.hash = `#/${address}`), address);
    await settled();
  };
  return Object.assign(page, { go, settled });
}

/** Waits until a condition holds in the page. @param {import("playwright-core").Page} page @param {any} condition @param {any} [argument] */
export const until = (page, condition, argument) => page.waitForFunction(condition, argument, { timeout: PATIENCE });

/** What a reader of a log sees: the texts of its lines. @param {import("playwright-core").Page} page */
export const lines = (page) => page.locator(".log .text").allTextContents();

/** Waits until a log has exactly these lines. @param {import("playwright-core").Page} page @param {string[]} wanted */
export const shows = (page, wanted) =>
  until(
    page,
    (wanted) => {
      const shown = [...document.querySelectorAll(".log .text")].map((text) => text.textContent);
      return shown.length === wanted.length && shown.every((text, n) => text === wanted[n]);
    },
    wanted,
  ).catch(async () => {
    throw new Error(`the log shows ${JSON.stringify(await lines(page))} and not ${JSON.stringify(wanted)}`);
  });
