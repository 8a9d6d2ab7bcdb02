// The output of many jobs, merged by time: of a pipeline, a label, or some jobs by name.

import { code, el, empty, exact, field, filtered, filterField, filters, head, hoursAgo, plural, route, setFilter, sinceField } from "../lib/all.js";
import { carry, draw } from "../log/ansi.js";
import { redraws } from "../log/redraws.js";

/** @param {View} view */
export function logs(view) {
  const filter = Object.fromEntries(view.query);
  view.keep(async () => {
    const { hours, ...query } = filter;
    const isAsked = filter.job || filter.label || filter.pipeline;
    const found = isAsked ? /** @type {any} */ (await filtered(view.get("logs", { ...query, since: hoursAgo(hours), last: true, limit: 1000 }))) : null;
    view.show(head("Output of many jobs"),
      filters(
        filterField("pipeline", { "data-key": "/" }), filterField("label", { placeholder: "team=ci" }),
        filterField("job", { placeholder: "build,test" }), filterField("q", {}, "text"),
        field("regular expression", el("input", { type: "checkbox", checked: filter.regex === "true", onchange: (event) => setFilter("regex", event.target.checked || "") })),
        sinceField("since")),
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

function visible(items) {
  const hiddenBy = redraws();
  const hidden = new Set(items.flatMap((line) => hiddenBy(line, line.job_id + line.attempt + line.stream)));
  return items.filter((line) => !hidden.has(line));
}

const lines = ({ items, complete }, paint = painter()) => [
  !complete && el("p.quiet", `The last ${plural(items.length, "line")}. There are more.`),
  el("div.merged.scroll", { tabindex: 0, role: "log", "aria-label": "Output" }, visible(items).map((line) => el("div", { class: line.stream, key: `${line.job_id}.${line.attempt}.${line.sequence}` },
    el("a", { href: route.to(`jobs/${line.job_id}`, { tab: "log", line: line.sequence, attempt: line.attempt }), title: exact(line.timestamp) }, line.name),
    el("span", paint(line))))),
];
