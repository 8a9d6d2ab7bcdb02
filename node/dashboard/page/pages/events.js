// What happens in the cluster, as it happens.

import {
  ago,
  el,
  empty,
  exact,
  filterChoice,
  filtered,
  filterField,
  filters,
  follow,
  head,
  link,
  pager,
  plural,
  reason,
  route,
  sentence,
  short,
  table,
  who,
  withoutRepeats,
  words,
} from "../lib/all.js";
import { repeatsFilter } from "./jobs.js";

const GROUPS = [
  ["Everything", ""],
  ...["job", "worker", "node", "provider", "pool", "token", "secret", "user", "schedule", "template", "limit"].map((kind) => [
    `${sentence(kind)}s`,
    kind,
  ]),
];
const MOST = 300;

/** @param {View} view */
export function events(view) {
  const filter = { kind: view.query.get("kind"), job: view.query.get("job"), worker: view.query.get("worker") };
  const cursor = view.query.get("cursor");
  /** @type {Happening[]} */
  let shown = [];
  /** @type {string | null} */
  let next = null;
  let problem = "";
  let frame = 0;

  const draw = () => {
    frame = 0;
    view.show(
      head("Events"),
      filters(filterChoice("Kind", "kind", GROUPS), filterField("job", { "data-key": "/" }), filterField("worker"), repeatsFilter()),
      shown.length
        ? table("Events", ["When.num", "Event.main", "About.about", "By.wide", "Position.num.wide"], shown, "position", row)
        : problem
          ? empty("No event can match these filters.", problem)
          : empty("No recent event matches these filters.", "New events appear here by themselves."),
      pager(next),
    );
  };

  const load = async () => {
    const page = await filtered(withoutRepeats(view, "events", { ...filter, cursor }));
    shown = page.items;
    next = page.next_cursor;
    problem = page.problem;
    draw();
  };

  const onMessage = (message) => {
    const event = JSON.parse(message.data);
    if (shown.some((one) => one.position === event.position)) return;
    shown = [event, ...shown].slice(0, MOST);
    if (shown.length === MOST) next = shown[MOST - 1].position;
    frame ||= requestAnimationFrame(draw);
  };

  const stream = (query) =>
    follow({
      path: () => `events/stream${route.search(query)}`,
      signal: view.signal,
      poll: load,
      onMessage,
      failed(failure) {
        // Nodes before 0.7.0 reject the parameter.
        if (failure?.status === 400 && query.hide_repeats) stream(filter);
      },
    });

  view.keep(load);
  // Older events do not change.
  if (!cursor) stream(view.query.get("repeats") ? filter : { ...filter, hide_repeats: true });
}

/** @param {Happening} event */
const row = (event) => [
  el("span", { title: event.at && exact(event.at) }, ago(event.at)),
  [sentence(event.kind), details(event)],
  about(event),
  who(event, "by"),
  event.position,
];

/** @param {Happening} event */
function details(event) {
  const parts = [
    event.kind === "job_ended" && event.state.toLowerCase(),
    event.result,
    event.reason && reason(event.reason),
    event.jobs && plural(event.jobs, "job"),
    event.secret,
    event.role && `for the role ${event.role}`,
    event.user_id && event.name && `to ${event.name}`,
    event.issued && `enrolled ${who(event, "issued")}`,
    event.revoked && who(event, "revoked"),
    event.feature_level && `to ${event.feature_level}`,
    event.deadline && `until ${exact(event.deadline)}`,
    event.until && `until ${exact(event.until)}`,
    event.limit,
    event.schedule,
    event.template,
    event.version && `version ${event.version}`,
    typeof event.priority === "number" && `priority ${event.priority}`,
    event.paused === false && "resumed",
    event.run && words(event.run.result),
    event.provider,
    event.pool,
    event.failure && words(event.failure),
    event.force && "by force",
  ].filter(Boolean);
  return parts.length > 0 && el("small", [...new Set(parts)].join(" · "));
}

/** @param {Happening} event */
function about(event) {
  return [
    event.job_id && ["job ", link("jobs", event.job_id, event.job_name), Number(event.attempt) > 1 && ` attempt ${event.attempt}`],
    event.for_job_id && ["for job ", link("jobs", event.for_job_id, event.for_job_name)],
    event.worker_id && ["worker ", link("workers", event.worker_id, event.hostname)],
    event.pipeline_id && ["pipeline ", link("pipelines", event.pipeline_id, event.pipeline_name)],
    event.node_id && `node ${event.node_id}`,
    event.token_id && `token ${short(event.token_id)}`,
    event.key_id && `key ${short(event.key_id)}`,
  ]
    .filter(Boolean)
    .map((one) => el("span", one, " "));
}
