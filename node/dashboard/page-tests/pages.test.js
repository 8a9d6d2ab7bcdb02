// Every page as people see it: colours, widths, assistive technology, and text from users that looks like markup.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import { check } from "./axe.js";
import { browser, open, shows } from "./browser.js";
import { run, things } from "./cluster.js";

const EVIL = `<img src=x onerror="window.hacked=1"><b class=evil>`;
const LISTS = [
  "",
  "jobs",
  "pipelines",
  "templates",
  "schedules",
  "limits",
  "usage",
  "logs",
  "workers",
  "timeline",
  "events",
  "cluster",
  "users",
  "security",
  "audit",
  "submit",
];
const JOBS = ["running", "waiting", "held", "test", "silent", "missing", "retried", "cancelled", "late", "scan"];
const PAGES = [
  ...LISTS,
  ...JOBS.map((name) => `jobs/${things[name]}`),
  ...["placement", "attempts", "definition"].map((tab) => `jobs/${things.test}?tab=${tab}`),
  `jobs/${things.test}?line=1`,
  `pipelines/${things.nightly}`,
  `pipelines/${things.release}`,
  `pipelines/${things.release}?tab=timeline`,
  `workers/${things.worker}`,
  "templates/deploy",
  "schedules/hourly",
  `logs?pipeline=${things.release}`,
];

let chromium;
before(async () => (chromium = await browser()));
after(() => chromium.close());

describe("pages", { concurrency: 2 }, () => {
  // The structure is the same in both themes, so half of the runs look at colours and widths only.
  for (const [colorScheme, width, only] of /** @type {const} */ ([
    ["light", 1440],
    ["dark", 1440, "color-contrast"],
    ["light", 390, "color-contrast"],
    ["dark", 390],
  ])) {
    test(`pages, ${colorScheme}, ${width} pixels wide`, async () => {
      const page = await open(chromium, "", { colorScheme, viewport: { width, height: 844 }, bypassCSP: true });
      for (const address of PAGES) {
        await page.go(address);
        await check(page, `#/${address}`, only);
      }
      await page.getByRole("button", { name: "Sign out" }).click();
      await page.getByRole("heading", { name: "Sign in" }).waitFor();
      await check(page, "sign-in", only);
      await page.context().close();
    });
  }

  test("an empty cluster says what to do", async () => {
    const page = await open(chromium, "", { bypassCSP: true });
    // The answers of the node, without what is in their lists.
    await page.route(
      /\/api\/v1\/(jobs|pipelines|templates|schedules|limits|usage|workers|timeline|events|providers|pools|keys|secrets|audit|teams)(\?|$)/,
      async (route) => {
        const response = await route.fetch();
        await route.fulfill({ response, json: { ...(await response.json()), items: [], next_cursor: null } });
      },
    );
    for (const address of LISTS) {
      await page.go(address);
      await check(page, `#/${address}, empty`);
      if (address && address !== "submit") await page.locator(".empty").first().waitFor();
    }
    await page.unrouteAll({ behavior: "ignoreErrors" });
    await page.context().close();
  });

  test("markup in any field stays text", async () => {
    const job = await run({
      name: EVIL,
      command: `echo '${EVIL}'; printf '\\033[31m%s\\033[0m\\n' '${EVIL}'; printf 'gone\\r%s\\n' '${EVIL}'`,
      description: EVIL,
      environment: { EVIL },
      labels: { evil: EVIL },
    });
    const page = await open(chromium, `jobs/${job.id}`);
    await shows(page, [EVIL, EVIL, EVIL]);
    assert.equal(await page.locator("h1").textContent(), `Jobs ${EVIL}`);

    // The answers of the node, with markup in every text but for those that the page looks up: states, kinds, times and ids.
    const fixed =
      /^(status|state|kind|phase|verdict|role|.*_at|at|as_of|until|since|deadline|free_by|not_before|.*id|position|execution|operator|output_policy|standing|blocker|scope|stream|timestamp|leader|pull|next_cursor|.*day|counted_since|known_since|checkpoints)$/;
    const spoil = (value, name = "") => {
      if (typeof value === "string") return fixed.test(name) ? value : value + EVIL;
      if (!value || typeof value !== "object") return value;
      if (Array.isArray(value)) return value.map((one) => spoil(one, name));
      const spoilt = Object.fromEntries(Object.entries(value).map(([name, value]) => [name, spoil(value, name)]));
      return ["labels", "env", "settings"].includes(name) ? { ...spoilt, [EVIL]: "x" } : spoilt;
    };
    await page.route(/\/api\/v1\/(?!.*stream)/, async (route) => {
      const response = await route.fetch();
      await route.fulfill({ response, json: spoil(await response.json()) });
    });
    for (const address of [...PAGES, `jobs/${job.id}?tab=definition`, `jobs?name=${encodeURIComponent(EVIL)}`]) {
      await page.go(address);
      const made = await page.evaluate(() => [window.hacked, document.querySelectorAll(".evil, img:not([src='icon.svg'])").length]);
      assert.deepEqual(made, [undefined, 0], `#/${address}`);
    }
    await page.unrouteAll({ behavior: "ignoreErrors" });
    await page.context().close();
  });

  test("every colour of a terminal can be read", async () => {
    // All pairs of 16 colours on 17 grounds, dim and inverse, and some of the 256 colours.
    const job = await run(`for ground in 49 4{0..7} 10{0..7}; do for flag in 0 2 7; do
      for colour in 39 3{0..7} 9{0..7} '38;5;17' '38;5;226' '38;2;127;127;127'; do printf '\\033[%s;%s;%sm%s\\033[0m ' $flag $ground "$colour" x; done; echo; done; done`);
    for (const colorScheme of /** @type {const} */ (["light", "dark"])) {
      const page = await open(chromium, `jobs/${job.id}`, { colorScheme, viewport: { width: 1440, height: 1300 } });
      await page.locator(".log .line").nth(50).waitFor();
      const { seen, worst } = await page.evaluate(() => {
        const rgb = (text) => (text.match(/[\d.]+/g) ?? []).map(Number);
        const light = (colour) => {
          const [red, green, blue] = rgb(colour).map((part) =>
            part / 255 <= 0.04045 ? part / 255 / 12.92 : ((part / 255 + 0.055) / 1.055) ** 2.4,
          );
          return 0.2126 * red + 0.7152 * green + 0.0722 * blue;
        };
        const ground = (element) => {
          const colour = getComputedStyle(element).backgroundColor;
          return rgb(colour)[3] === 0 ? ground(element.parentElement) : colour;
        };
        const all = [...document.querySelectorAll(".log .text span")].map((span) => {
          const [text, behind] = [getComputedStyle(span).color, ground(span)];
          const [less, more] = [light(text), light(behind)].sort((a, b) => a - b);
          return { ratio: (more + 0.05) / (less + 0.05), text, behind };
        });
        return { seen: all.length, worst: all.sort((a, b) => a.ratio - b.ratio)[0] };
      });
      assert.ok(seen > 900, `${seen} coloured texts`);
      assert.ok(worst.ratio >= 4.5, `${colorScheme}: ${JSON.stringify(worst)}`);
      await page.context().close();
    }
  });
});
