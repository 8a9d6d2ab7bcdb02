// Fills a cluster with one job of each kind, and prints the ids of all by name, as JSON:
//
//   HODEI_PAGE='http://127.0.0.1:PORT/#key=KEY' node page-tests/fill.js

import { fileURLToPath } from "node:url";

import { api, cancel, eventually, run, running } from "./cluster.js";

/** More than a page of a list has. */
const MANY = 130;

const spec = (name, command, more = {}) => ({ name, spec: { command, ...more } });
const script = (content) => ({ script: { content } });

// A million lines of 100 bytes, of which 20 have a needle.
const MILLION = `awk 'BEGIN { for (n = 1; n <= 1000000; n++) printf "%-99s\\n", (n % 50000 ? "line " : "needle ") n }'`;

const RELEASE = `name = "release"
[jobs.compile]
run = 'echo "version=3" >> "$HODEI_VALUES"'
[jobs.check]
depends_on = ["compile"]
array = {count = 3}
run = 'echo "check $HODEI_TASK_ID"'
[jobs.sign]
depends_on = ["compile"]
run = "exit 4"
[jobs.upload]
depends_on = ["check", "sign"]
run = "true"
[jobs.tell]
depends_on = ["*"]
if = "always"
run = "true"
`;

const DEPLOY = `name = "deploy"
params.target = {type = "string", one_of = ["staging", "production"], description = "Where to"}
params.wait = {type = "duration", default = "1s"}
[jobs.copy]
env.TARGET = "\${params.target}"
run = 'echo "to $TARGET"'
`;

/** Makes everything, and returns the jobs and the other things by name. */
export async function fill() {
  const million = await run({ name: "million", command: MILLION }, "submitted");
  const [nightly, large] = await Promise.all([
    api("pipelines", { name: "nightly", description: "Builds and tests everything" }),
    api("pipelines", { name: "large" }),
  ]);
  const made = await Promise.all([
    run({
      name: "build",
      command: "for n in $(seq 40); do echo compiling part $n; done",
      labels: { team: "web", urgent: "" },
      pipeline_id: nightly.id,
      hold: false,
    }),
    run({
      name: "test",
      command: "echo 12 tests; echo 'assertion failed: 1 = 2' >&2; exit 3",
      labels: { team: "web" },
      description: "All tests",
      pipeline_id: nightly.id,
      hold: false,
    }),
    run({ name: "publish", command: "echo published", pipeline_id: nightly.id }, "submitted"),
    run({ name: "silent", command: "true" }),
    run(spec("missing", { shell: { cmd: "no-such-program", args: ["--fast"] } })),
    run(
      spec("retried", script('echo "attempt $HODEI_ATTEMPT"; [ "$HODEI_ATTEMPT" = 2 ]'), {
        retry: { failure: 1, backoff_initial: "100ms" },
      }),
    ),
    run(spec("late", script("echo begins; sleep 60"), { timeout: "1s" })),
    run(
      spec("waiting", script("echo never"), { constraints: [{ attribute: "label.zone", operator: "=", value: "elsewhere" }] }),
      "submitted",
    ),
    run({ name: "held", command: "echo later", hold: true }, "submitted"),
    run(spec("scan", script('echo "task $HODEI_TASK_ID"; [ "$HODEI_TASK_ID" != 7 ]'), { array: { count: 12 } })),
    running("running", "echo one; echo two >&2"),
    running("cancelled").then(async (job) => {
      await cancel(job);
      return eventually(
        () => api(`jobs/${job.id}`),
        (job) => job.completed_at,
      );
    }),
  ]);
  await Promise.all(
    Array.from({ length: MANY }, (_, n) => run({ name: `part-${n}`, command: "true", pipeline_id: large.id }, "submitted")),
  );
  const release = await api("pipelines/run", { file: RELEASE });
  await eventually(
    () => api(`pipelines/${release.id}`),
    (pipeline) => pipeline.status === "FAILED",
  );
  await Promise.all([
    api("templates/deploy", { file: DEPLOY }, "PUT"),
    api("schedules/hourly", { cron: "0 * * * *", file: 'run = "true"' }, "PUT"),
    api("limits/queue:ci", { running: 3, weight: 2 }, "PUT"),
  ]);
  await api("schedules/hourly/run", {});
  const { items: workers } = await api("workers");
  return { million, nightly, large, release, worker: workers[0], ...Object.fromEntries(made.map((job) => [job.name, job])) };
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  console.log(JSON.stringify(Object.fromEntries(Object.entries(await fill()).map(([name, { id }]) => [name, id]))));
}
