// The audit log, newest first, for administrators.

import {
  ago,
  all,
  el,
  empty,
  filterChoice,
  filtered,
  filterField,
  filters,
  head,
  link,
  may,
  now,
  pager,
  plural,
  sentence,
  short,
  table,
  who,
  words,
} from "../lib/all.js";
import { userName } from "./users.js";

const PERIODS = [
  ["Last day", "1"],
  ["Last week", "7"],
  ["Last year", "365"],
];
const DAY_MS = 86_400_000;
const PAGE_LINES = 100;
/** The length of the first time window that is read, and the factor by which windows grow and shrink. */
const FIRST_WINDOW_MS = 900_000;
const WINDOW_FACTOR = 4;
/** A window with more lines than this is narrowed, unless it is shorter than `MIN_WINDOW_MS`. */
const MAX_WINDOW_LINES = 1_000;
const MIN_WINDOW_MS = 1_000;

/** The requests whose RPC or route does not spell out what they do. */
const REQUESTS = {
  QueueJob: "submit job",
  QueueJobs: "submit jobs",
  Remove: "remove node",
  Renew: "renew certificate",
  Open: "open terminal of job",
  Upload: "upload files",
  UpdateWorkerStatus: "change worker",
  UnregisterWorker: "remove worker",
  SetPriority: "set priority of job",
  AddEntries: "add entries to job",
  StartRestored: "start restored jobs",
  PutResourceLimit: "save limit",
  Register: "register worker",
  CompleteJob: "approve job",
  "POST /jobs/{id}/complete": "approve job",
  FailJob: "reject job",
  "POST /jobs/{id}/fail": "reject job",
  UpdateProgress: "set progress of job",
  "POST /jobs": "submit job",
  "POST /execute": "submit job",
  "POST /assign-job": "start job",
  "POST /jobs/{id}/execute": "start job",
  "POST /jobs/{id}/priority": "set priority of job",
  "POST /bundles": "upload files",
  "POST /secrets/links": "link secret",
  "POST /secrets/users": "set secret users",
  "POST /users/{id}/tokens": "create token",
  "POST /cluster/test-alert": "test alerts",
  "PUT /teams/{name}/members/{user}": "set team member",
  "DELETE /teams/{name}/members/{user}": "set team member",
  "DELETE /keys/{id}": "revoke key",
};
const METHOD_VERBS = { GET: "read", POST: "create", PUT: "save", PATCH: "update", DELETE: "remove" };
/** The actions that replace the verb of their request, as in "resume schedule". */
const ACTION_VERBS = new Set(["pause", "resume", "drain", "undrain", "remove", "add", "drop", "activate", "disable"]);

const UUID = /([\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12})/;

/** @param {View} view */
export function audit(view) {
  const { days, on, who: party, cursor } = Object.fromEntries(view.query);
  const since = now() - (Number(days) || 1) * DAY_MS;
  if (!may("admin")) return view.show(head("Audit log"), empty("Only administrators may read the audit log."));

  view.keep(async () => {
    const [page, users] = await Promise.all([
      readNewest(view, { on, who: party }, since, Number(cursor) || null),
      all("users", view.signal).catch(() => []),
    ]);
    view.show(
      head("Audit log"),
      filters(filterChoice("Period", "days", PERIODS, "1"), filterField("on", { "data-key": "/" }), filterField("who")),
      [...page.silentNodes].map(([node, reason]) => el("p.lead", `The lines of node ${node} are missing: ${reason}`)),
      page.removedNodes.size > 0 && el("p.quiet", `The lines of removed nodes are missing: ${[...page.removedNodes].join(", ")}`),
      page.lines.length ? auditTable(page.lines, users) : empty("No line matches these filters.", page.problem),
      pager(page.olderThan),
    );
  }, null);
}

const timeOf = (line) => Date.parse(line.at);

/**
 * Reads the newest lines from `since` to `until`, which is null for now. The API lists the oldest line first, so this reads time windows
 * from the newest to the oldest until a page is full. `olderThan` is the `until` of the next page.
 * @param {View} view
 */
async function readNewest(view, filter, since, until) {
  const iso = (ms) => ms && new Date(ms).toISOString();
  const page = { lines: /** @type {any[]} */ ([]), silentNodes: new Map(), removedNodes: new Set(), problem: "", olderThan: 0 };
  const read = async (from, cursor) => {
    const answer = await filtered(view.get("audit", { ...filter, since: iso(from), until: iso(until), limit: MAX_WINDOW_LINES, cursor }));
    for (const { node, reason } of answer.silent_nodes ?? []) page.silentNodes.set(node, reason);
    for (const node of answer.removed_nodes ?? []) page.removedNodes.add(node);
    page.problem = answer.problem ?? "";
    return answer;
  };

  let windowMs = FIRST_WINDOW_MS;
  while (page.lines.length <= PAGE_LINES && (until ?? Infinity) > since && !page.problem) {
    const from = Math.max(since, Math.floor((until ?? now()) - windowMs));
    let answer = await read(from, null);
    if (answer.items.length === MAX_WINDOW_LINES && windowMs > MIN_WINDOW_MS) {
      windowMs /= WINDOW_FACTOR;
      continue;
    }

    const lines = [...answer.items];
    while (answer.next_cursor) {
      answer = await read(from, answer.next_cursor);
      lines.push(...answer.items);
    }
    page.lines = page.lines.concat(lines.toReversed());
    until = from;
    windowMs *= WINDOW_FACTOR;
  }

  // A page ends between two milliseconds, because its cursor is a time.
  if (page.lines.length > PAGE_LINES) {
    page.olderThan = timeOf(page.lines[PAGE_LINES - 1]);
    page.lines = page.lines.filter((line) => timeOf(line) >= page.olderThan);
  }
  return page;
}

/** Words for an RPC such as `TemplateService/PutTemplate`, or for a route such as `POST /jobs/{id}/cancel`. */
function requestWords(did) {
  const name = did.replace(/^\w+Service\//, "");
  if (Object.hasOwn(REQUESTS, name)) return REQUESTS[name];

  const [method, path] = name.split(" ");
  if (!path)
    return name
      .replace(/^Put/, "Save")
      .replace(/\B[A-Z]/g, " $&")
      .toLowerCase();

  const [collection = "", ...rest] = path.split("/").filter((part) => part && !part.startsWith("{"));
  const isList = method === "GET" && !path.includes("{");
  const noun = (isList ? collection : collection.replace(/s$/, "")).replaceAll("-", " ");
  const verb = method === "POST" && rest.length ? rest.pop() : (METHOD_VERBS[method] ?? method);
  return [verb, noun, ...rest].join(" ");
}

/** @param {Schema<"AuditLine">} line */
function requestText({ did, action }) {
  const text = requestWords(did).replace(/\bca\b/, "CA");
  if (!action) return text;
  return ACTION_VERBS.has(action) ? text.replace(/^\S+/, action) : `${text} (${words(action)})`;
}

/** The object of a request, with names in place of its ids. The request says which kind of object an id belongs to. */
function objectText(on, request, users) {
  const [kind] = /\b(job|pipeline|worker)\b/.exec(request) ?? [];
  return on.split(UUID).map((part) => {
    if (!UUID.test(part)) return part;

    const user = users.find(({ id }) => id === part);
    if (user) return userName(user);
    return kind ? link(`${kind}s`, part) : el("span", { title: part }, short(part));
  });
}

const COLUMNS = ["When.num.wide", "Who", "Request.main", "Result", "From.wide"];

/** @param {Schema<"AuditLine">[]} lines @param {Schema<"User">[]} users */
const auditTable = (lines, users) =>
  table("Audit log", COLUMNS, lines, null, (line) => {
    const request = requestText(line);
    return [
      ago(line.at),
      [line.name ?? who(line, "who") ?? "unknown", line.by === "ca_key" && el("small", "with the key of the CA")],
      [
        el("span", { title: line.did }, sentence(request)),
        line.on && el("small", objectText(line.on, request, users)),
        line.requests && el("small", plural(line.requests, "request")),
        el("small.narrow", ago(line.at)),
      ],
      words(line.result.toLowerCase()),
      line.from,
    ];
  });
