// A held job as an approval step.

import assert from "node:assert/strict";

import { api, cancel, run } from "./cluster.js";
import { end, given, use } from "./use.js";

const submit = (job) => run(job, "submitted");

use("a held job is approved or rejected with a reason, and shows who did it", "", async (page) => {
  const first = await submit({ name: "first-approval", command: "false", hold: true });
  const second = await submit({ name: "second-approval", hold: true, spec: given({ depends_on: [first.id] }) });
  const handler = await submit({ spec: given({ depends_on: [second.id], if: "failure" }) });
  const withOutputs = await submit({ hold: true, spec: given({ outputs: ["app"] }) });
  await api(`jobs/${first.id}`, { progress: "waiting for Ana" }, "PATCH");

  const offered = async (job) => {
    await page.go(`jobs/${job.id}`);
    await page.getByRole("button", { name: "Start" }).waitFor();
    return page.getByRole("button", { name: /^(Approve|Reject)$/ }).allTextContents();
  };
  const decide = async (verb, reason) => {
    await page.getByRole("button", { name: verb }).click();
    await page.getByLabel("Reason").fill(reason);
    await page.getByRole("dialog").getByRole("button", { name: verb }).click();
    await page.locator(".facts", { hasText: `marked by first-admin: ${reason}` }).waitFor();
  };

  assert.deepEqual(await offered(second), []);
  assert.deepEqual(await offered(withOutputs), ["Reject"]);
  assert.deepEqual(await offered(first), ["Approve", "Reject"]);
  await page.locator(".facts", { hasText: "waiting for Ana" }).waitFor();
  await decide("Approve", "tested on staging");

  await page.go(`jobs/${second.id}`);
  await decide("Reject", "not on a Friday");

  const ended = await Promise.all([first, second, handler].map(({ id }) => end(id)));
  assert.deepEqual(
    ended.map(({ status, attempts }) => [status, attempts.length]),
    [
      ["COMPLETED", 0],
      ["FAILED", 0],
      ["COMPLETED", 1],
    ],
  );
  await cancel(withOutputs);
});
