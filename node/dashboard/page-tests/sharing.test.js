// Teams, accounts and private rights. It changes the rights of the cluster, so no other test runs beside it.

import assert from "node:assert/strict";

import { api } from "./cluster.js";
import { enrol, use } from "./use.js";

use("the work of a team says that it is private to others", "users", async (admin) => {
  const [eva, tom] = [await enrol("eva"), await enrol("tom")];
  const submit = async (name, fields) => {
    const form = admin.getByRole("form", { name });
    for (const [label, value] of Object.entries(fields)) await form.getByLabel(label, { exact: true }).fill(value);
    await form.getByRole("button").click();
  };
  await submit("Set the members", { team: "web", members: "eva" });
  await submit("Set the account", { user: "eva", account: "eva_unix" });
  await admin.locator("tr", { hasText: "eva_unix" }).getByRole("cell", { name: "web", exact: true }).waitFor();
  await submit("Set the email address", { user: "eva", email: "eva@example.org" });
  await admin.getByRole("cell", { name: "eva@example.org" }).waitFor();

  await api("cluster", { rights: "private" }, "PATCH");
  try {
    await eva.page.go("submit");
    await eva.page.getByLabel("team").selectOption("web");
    await eva.page.getByRole("button", { name: "Submit" }).click();
    await eva.page.locator(".facts", { hasText: "Teamweb" }).waitFor();
    const job = new URL(eva.page.url()).hash.slice(2);
    const file = "name = 'hers'\njobs.a.run = 'true'";
    const pipeline = eva.hodei(["pipeline", "submit", "-f", "-", "--team", "web"], file);
    eva.hodei(["schedule", "put", "hers", "-f", "-", "--cron", "0 3 29 2 *", "--team", "web"], file);
    eva.hodei(["template", "put", "hers", "-f", "-", "--team", "web"], file);

    for (const address of [job, `${job}?tab=definition`, `pipelines/${pipeline}?tab=files`, "schedules/hers", "templates/hers"]) {
      await tom.page.go(address);
      await tom.page.locator(".lead", { hasText: "Private to" }).waitFor();
      assert.equal(await tom.page.locator("main [role=alert], main .head button, main textarea").count(), 0, address);
    }
  } finally {
    await api("cluster", { rights: "owners" }, "PATCH");
    await Promise.all([eva, tom].map(({ page }) => page.context().close()));
  }
});

use("a pipeline's form sends the choice of a notification", "users", async (page) => {
  const status = await api("cluster");
  await page.route("**/api/v1/cluster", (route) => route.fulfill({ json: { ...status, can_notify: true } }));
  await page.go("pipelines");
  await page.getByText("Run a pipeline file").click();
  await page.getByLabel("notify me").selectOption("failure");
  await page.getByRole("button", { name: "Check" }).click();
  // These nodes have no notify command.
  await page.getByText("[notify] command").waitFor();
});
