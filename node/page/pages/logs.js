// The output of many jobs, merged by time: of a pipeline, a label, or some jobs by name.

import { code, el, empty, exact, field, filterField, filtered, head, plural, route, select } from "../lib/all.js";
import { carry, draw } from "../log/ansi.js";

const SINCE = [["", "any time"], ["1", "the last hour"], ["24", "the last day"], ["168", "the last week"]];

/** @param {View} view */
export function logs(view) {
  const filter = Object.fromEntries(view.query);
  const change = (changed) => route.open(route.to("logs", { ...filter, ...changed }));
  view.keep(async () => {
    const { hours, ...query } = filter;
    const since = hours ? new Date(Date.now() - Number(hours) * 3600e3).toISOString() : null;
    const isAsked = filter.job || filter.label || filter.pipeline;
    const found = isAsked ? /** @type {any} */ (await filtered(view.get("logs", { ...query, since, last: true, limit: 1000 }))) : null;
    view.show(head("Output of many jobs"),
      el("div.filters",
        filterField("pipeline", filter.pipeline, change, { "data-key": "/" }), filterField("label", filter.label, change, { placeholder: "team=ci" }),
        filterField("job", filter.job, change, { placeholder: "build,test" }), filterField("text", filter.q, ({ text }) => change({ q: text })),
        field("regular expression", el("input", { type: "checkbox", checked: filter.regex === "true", onchange: (event) => change({ regex: event.target.checked || "" }) })),
        field("since", select(SINCE, filter.hours ?? "", { onchange: (event) => change({ hours: event.target.value }) }))),
      !found ? empty("Name a pipeline, a label or jobs.", "On the command line: ", code("hodei-node job logs -f --label team=ci"))
        : found.problem ? empty("This cannot be searched.", found.problem)
        : found.items.length ? lines(found) : empty("There is no such line."));
  }, "job");
}

/** Draws lines of several jobs, each in the colours that its own job's last line has left. */
function painter() {
  const carried = new Map();
  return ({ job_id: job, line }) => {
    const before = carried.get(job) ?? [];
    carried.set(job, carry(before, line));
    return draw(line, before);
  };
}

const lines = ({ items, complete }, paint = painter()) => [
  !complete && el("p.quiet", `The last ${plural(items.length, "line")}. There are more.`),
  el("div.merged.scroll", { tabindex: 0, role: "log", "aria-label": "Output" }, items.map((line) => el("div", { class: line.stream, key: `${line.job_id}.${line.attempt}.${line.sequence}` },
    el("a", { href: route.to(`jobs/${line.job_id}`, { tab: "log", line: line.sequence, attempt: line.attempt }), title: exact(line.timestamp) }, line.name),
    el("span", paint(line))))),
];
