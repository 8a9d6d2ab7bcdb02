// Opens JupyterLab in Chromium, runs a cell in a new notebook, and prints the cell's output.
//
// usage: node notebook.js URL CODE

const { createRequire } = require("node:module");

const { chromium } = createRequire(`${__dirname}/../../../../node/dashboard/page-tests/`)("playwright-core");

async function main([url, code]) {
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: ["--no-sandbox"] });
  try {
    const page = await browser.newPage();
    page.setDefaultTimeout(180_000);
    await page.goto(url);
    await page.locator('.jp-LauncherCard[data-category="Notebook"]').first().click();
    await page.getByText(/\| Idle/).waitFor();
    await page.locator(".jp-Notebook .cm-content").first().fill(code);
    await page.keyboard.press("Shift+Enter");

    // JupyterLab adds the element before it renders the text.
    const output = page.locator(".jp-OutputArea-output", { hasText: /\S/ }).first();
    console.log((await output.innerText()).trim());
  } finally {
    await browser.close();
  }
}

main(process.argv.slice(2));
