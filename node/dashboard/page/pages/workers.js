// Workers, and the providers and pools that provision some of them.

import {
  ago,
  all,
  anchor,
  code,
  cores,
  count,
  el,
  empty,
  exact,
  facts,
  filtered,
  filterField,
  filters,
  head,
  heading,
  link,
  may,
  meters,
  pager,
  route,
  section,
  share,
  short,
  size,
  span,
  startAgent,
  status,
  table,
  tags,
  takenBar,
  who,
  withoutRepeats,
  words,
  workerName,
} from "../lib/all.js";
import { jobTable } from "./jobs.js";
import { loadTimeline, timelineSection } from "./timeline.js";
import { drainButtons } from "./worker-drain.js";
import { gpuSection, unusableGpus } from "./worker-gpus.js";

const MAX_RECENT_JOBS = 50;
const MAX_LIVE_JOBS = 1_000;
/** The same as `hodei_common::LACKS_EXIT`. A job's id follows. */
const LACKS_EXIT = "the exit of a process that survives SIGKILL, of job ";

/** The API has some of a worker in two more objects. */
const whole = (/** @type {Schema<"Worker">} */ worker) => ({ ...worker.details, ...worker.resources, ...worker });

const ownLabels = ({ labels }) => Object.fromEntries(Object.entries(labels).filter(([key]) => !key.startsWith("hodei.")));

function state(worker) {
  if (worker.set_aside && worker.status !== "DISCONNECTED") return status("SET_ASIDE", "Set aside");
  if (worker.lacking && !worker.drain) return status("LACKING", worker.lacking.startsWith(LACKS_EXIT) ? "Stuck" : "Unhealthy");
  return status(worker.status);
}

/** The API cannot select workers by their labels, so a search by label reads all of them. @param {View} view */
async function findWorkers(view, { cursor, worker, label }) {
  if (!label) return filtered(view.get("workers", { cursor, worker }));

  const wanted = label.split(",").map((pair) => pair.split(/=(.*)/));
  const hasLabels = ({ labels }) => wanted.every(([key, value]) => Object.hasOwn(labels, key) && (value ?? labels[key]) === labels[key]);
  const page = worker ? await filtered(view.get("workers", { worker })) : { items: await all("workers", view.signal) };
  return { ...page, items: page.items.filter((one) => hasLabels(whole(one))) };
}

/** @param {View} view */
export function workers(view) {
  const { cursor, worker, label } = Object.fromEntries(view.query);
  view.keep(async () => {
    const [workers, providers, pools] = await Promise.all([
      findWorkers(view, { cursor, worker, label }),
      view.optional("providers"),
      view.optional("pools"),
    ]);

    const list = () => {
      if (workers.items.length) return workerTable(workers.items.map(whole));
      if (workers.problem) return empty("No worker can be shown.", workers.problem);
      if (label) return empty("No worker has this label.", anchor(route.to("workers"), "Show all workers"));
      return empty("There are no workers yet.", "Create a token with ", code("hodei-node token create --role agent"), ". ", startAgent());
    };

    view.show(
      head("Workers"),
      filters(
        filterField("label", { placeholder: "zone=a", "data-key": "/" }),
        (worker || cursor || workers.next_cursor) && filterField("worker", { placeholder: "host or id" }),
      ),
      list(),
      pager(workers.next_cursor, "First", "Next"),
      providers &&
        section(
          "Providers",
          providers.items.length
            ? providerTable(providers.items)
            : empty(
                "No providers are configured.",
                "A provider provisions workers on demand, for example with Docker: ",
                code("hodei-node provider --help"),
              ),
        ),
      pools && pools.items.length > 0 && section("Pools", poolTable(pools.items)),
    );
  }, "worker");
}

function taken(worker, name, key, write = count) {
  const { total, free } = worker;
  if (!total || !free) return "–";

  const used = total[key] - free[key];
  return el("span.usage", { title: `${write(free[key])} free` }, takenBar(name, used, total[key]), share(used, total[key], write));
}

const labelFilter = (name, value) => route.to("workers", { label: `${name}=${value}` });

function workerTable(workers) {
  const namesakes = Map.groupBy(workers, workerName);
  const columns = [
    "Status.state",
    "Worker.main",
    "Slots taken.num",
    "Cores taken.num.wide",
    "Memory taken.num.wide",
    "GPUs taken.num.optional",
    "GPU model.wide.optional",
    "Pool.wide.optional",
    "Type.wide.optional",
    "Node.num.wide",
    "Version.wide",
  ];

  return table("Workers", columns, workers, "id", (worker) => [
    state(worker),
    [
      link("workers", worker.id, workerName(worker), "name"),
      " ",
      namesakes.get(workerName(worker))?.[1] && [el("code.quiet", short(worker.id)), " "],
      tags(ownLabels(worker), labelFilter),
      worker.team && el("small", `only for the team ${worker.team}`),
      worker.drains_at && el("small", `drains ${exact(worker.drains_at)}`, worker.plan_reason && ` (${worker.plan_reason})`),
      worker.drain_reason && el("small", worker.drain_reason),
      unusableGpus(worker) && el("small", unusableGpus(worker)),
    ],
    worker.total ? taken(worker, "Slots", "slots") : `${count(worker.capacity)} free`,
    taken(worker, "Cores", "cpu_millis", cores),
    taken(worker, "Memory", "memory_mb", size),
    worker.total?.gpu > 0 && taken(worker, "GPUs", "gpu"),
    worker.labels["hodei.gpu"],
    worker.labels["hodei.pool"],
    worker.type,
    worker.gateway,
    worker.version,
  ]);
}

const providerTable = (/** @type {Schema<"Provider">[]} */ providers) =>
  table("Providers", ["Status.state", "Provider.main", "Kind", "Workers.num"], providers, "name", (provider) => [
    provider.trouble
      ? status("TROUBLE", "Fails")
      : status(provider.state === "Active" ? "WORKING" : provider.state.toUpperCase(), provider.state),
    [
      provider.name,
      provider.trouble &&
        el(
          "small",
          `${words(provider.trouble.failure)}: ${provider.trouble.message}; next try after ${exact(provider.trouble.next_try_at)}`,
        ),
    ],
    provider.kind,
    count(provider.workers),
  ]);

const poolTable = (/** @type {Schema<"Pool">[]} */ pools) =>
  table(
    "Pools",
    [
      "Pool.main",
      "Image",
      "Kept ready.num.wide",
      "At most.num",
      "Price per hour.num.optional",
      "Start-up.num.wide.optional",
      "Providers.wide",
    ],
    pools,
    "name",
    (pool) => [
      pool.name,
      pool.image ?? "–",
      count(pool.warm),
      count(pool.max),
      pool.price?.toString(),
      pool.startup_ms != null && span(pool.startup_ms),
      pool.providers.join(", "),
    ],
  );

/** Orders the jobs that hold the most of a worker first. @param {Job} a @param {Job} b */
function byRequest(a, b) {
  const difference = (key) => (b.spec?.resources[key] ?? 0) - (a.spec?.resources[key] ?? 0);
  const exclusive = Number(b.spec?.exclusive ?? false) - Number(a.spec?.exclusive ?? false);
  return exclusive || difference("gpu") || difference("cpu_cores") || difference("memory_mb");
}

/** @param {View} view */
export function worker(view) {
  const id = view.path[1];
  const query = { worker: id, summary: true };
  const load = async () => {
    const [found, jobs, live, timeline] = await Promise.all([
      view.get(`workers/${id}`),
      withoutRepeats(view, "jobs", { ...query, limit: MAX_RECENT_JOBS }),
      view.get("jobs", { ...query, status: "RUNNING,SCHEDULED", limit: MAX_LIVE_JOBS }),
      loadTimeline(view, { worker: id }),
    ]);
    const liveIds = new Set(live.items.map((job) => job.id));
    jobs.items = [...live.items.toSorted(byRequest), ...jobs.items.filter((job) => !liveIds.has(job.id))];

    const worker = whole(found);
    view.title(workerName(worker));
    const { total, free } = worker;
    const used = total && free && Object.fromEntries(Object.keys(total).map((key) => [key, total[key] - free[key]]));
    // Until the worker is drained, `drain_reason` is that of its plan.
    const planReason = !worker.drain && worker.drain_reason;
    view.show(
      heading("Workers", workerName(worker), state(worker), may("admin") && drainButtons(worker, load)),
      reasons(worker),
      el(
        "div.columns",
        used && el("div.panel", meters(used, total)),
        facts([
          ["Only for the team", worker.team],
          ["Type", worker.type],
          ["Architecture", worker.architecture],
          ["Kernel", worker.kernel],
          ["Agent", worker.version],
          ["Connected to node", worker.gateway],
          ["Registered", ago(worker.registered_at)],
          ["Runs jobs until", worker.ends_at && exact(worker.ends_at)],
          ["Planned drain", worker.drains_at && exact(worker.drains_at)],
          ["Reason for the planned drain", worker.plan_reason ?? planReason],
          ["Reason for the drain", worker.drain && worker.drain_reason],
          ["Reliability score", worker.recent === undefined ? null : `${worker.recent / 10} %`],
          ["GPU model", worker.labels["hodei.gpu"]],
          ["Pool", worker.labels["hodei.pool"]],
          ["Isolates jobs", { true: "yes", users: "plain users' jobs" }[worker.labels["hodei.isolate"]]],
          ["Labels", tags(ownLabels(worker))],
          ["Id", code(worker.id)],
        ]),
      ),
      gpuSection(worker, load),
      timelineSection(timeline),
      section(
        "Its jobs",
        jobs.items.length
          ? jobTable(jobs.items)
          : empty(jobs.next_cursor ? "It has run none of the newest jobs." : "It has run no job yet."),
        jobs.next_cursor && el("nav.pages", anchor(route.to("jobs", { worker: worker.id }), "All its jobs")),
      ),
    );
  };
  view.keep(load, "");
}

/** @param {string} lacking */
function shortage(lacking) {
  if (!lacking.startsWith(LACKS_EXIT)) return el("p.lead", `It gets no jobs, because it lacks ${lacking}`);

  const job = link("jobs", `job_${lacking.slice(LACKS_EXIT.length)}`);
  return el("p.lead", "It gets no jobs, because a process of the job ", job, " survives SIGKILL.");
}

/** @param {Partial<Pick<Schema<"WorkerDetails">, "drain" | "set_aside" | "lacking">>} worker */
function reasons({ drain, set_aside: aside, lacking }) {
  if (drain) {
    return el(
      "p.lead",
      `It gets no more jobs: ${who(drain, "by")} drained it `,
      ago(drain.at),
      ". ",
      drain.deadline ? `Jobs that still run at ${exact(drain.deadline)} go back to the queue.` : "Its running jobs continue.",
    );
  }
  if (!aside) return lacking ? shortage(lacking) : null;

  const lost = aside.lost_sessions + aside.lost_attempts;
  const cause = lost ? `it has lost ${lost} of them lately` : "jobs of several users failed there and succeeded elsewhere";
  return el("p.lead", "It gets no jobs until ", exact(aside.until), `, because ${cause}.`);
}
