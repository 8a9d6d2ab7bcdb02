// The output of many jobs, merged by time: of a pipeline, a label, or some jobs by name.

import {
  code,
  el,
  empty,
  exact,
  field,
  filtered,
  filterField,
  filters,
  head,
  hoursAgo,
  plural,
  route,
  setFilter,
  sinceField,
} from "../lib/all.js";
import { carry, draw } from "../log/ansi.js";
import { isContinuation, redraws } from "../log/redraws.js";

/** @param {View} view */
export function logs(view) {
  const filter = Object.fromEntries(view.query);
  view.keep(async () => {
    const { hours, ...query } = filter;
    const isAsked = filter.job || filter.label || filter.pipeline;
    const found = isAsked
      ? /** @type {any} */ (await filtered(view.get("logs", { ...query, since: hoursAgo(hours), last: true, limit: 1000 })))
      : null;
    view.show(
      head("Output of many jobs"),
      filters(
        filterField("pipeline", { "data-key": "/" }),
        filterField("label", { placeholder: "team=ci" }),
        filterField("job", { placeholder: "build,test" }),
        filterField("q", {}, "text"),
        field(
          "regular expression",
          el("input", {
            type: "checkbox",
            checked: filter.regex === "true",
            onchange: (event) => setFilter("regex", event.target.checked || ""),
          }),
        ),
        sinceField("since"),
      ),
      !found
        ? empty("Name a pipeline, a label or jobs.", "On the command line: ", code("hodei-node job logs -f --label team=ci"))
        : found.problem
          ? empty("This cannot be searched.", found.problem)
          : found.items.length
            ? lines(found, { isSearch: Boolean(filter.q) })
            : empty("There is no such line."),
    );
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

/** One item for each line that a terminal would show. In the result of a search, other pieces may be missing between two hits. */
export function wholeLines(items, { isSearch }) {
  const sourceOf = (line) => `${line.job_id}.${line.attempt}.${line.stream}`;
  const hiddenBy = redraws();
  const hidden = new Set(items.flatMap((line) => hiddenBy(line, sourceOf(line))));

  const rows = [];
  const newest = new Map();
  for (const piece of items) {
    const { previous = null, row: open = null } = newest.get(sourceOf(piece)) ?? {};
    const continues = open && isContinuation(previous, piece) && (!isSearch || piece.sequence === previous.sequence + 1);
    const row = continues ? open : !hidden.has(piece) && { ...piece, line: "" };
    if (row && !continues) rows.push(row);
    if (row) row.line += piece.line;
    newest.set(sourceOf(piece), { previous: piece, row });
  }
  return rows;
}

function lines({ items, complete }, options) {
  const paint = painter();
  const rows = wholeLines(items, options).map((line) => {
    const href = route.to(`jobs/${line.job_id}`, { tab: "log", line: line.sequence, attempt: line.attempt });
    return el(
      "div",
      { class: line.stream, key: `${line.job_id}.${line.attempt}.${line.sequence}` },
      el("a", { href, title: exact(line.timestamp) }, line.name),
      el("span", paint(line)),
    );
  });

  return [
    !complete && el("p.quiet", `The last ${plural(rows.length, "line")}. There are more.`),
    el("div.merged.scroll", { tabindex: 0, role: "log", "aria-label": "Output" }, rows),
  ];
}
