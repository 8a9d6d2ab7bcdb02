// The tasks of an array, with a column for each value that they wrote.
//
// The server lists tasks only by number. To sort by a value, the page loads all tasks up to a bound, and pages through them itself.

import { anchor, count, el, empty, filters, now, pager, route } from "../lib/all.js";
import { runTable } from "./job-runs.js";
import { GROUPS, jobLink, statusFilter } from "./jobs.js";

const MAX_SORTED_TASKS = 10_000;
const MAX_VALUE_COLUMNS = 20;
const TASKS_PER_REQUEST = 1000;
const TASKS_PER_PAGE = 100;
/** The tasks of a running array are loaded again after this time, for each request that they take. */
const RELOAD_DELAY_MS = 2000;

/** @typedef {Schema<"Task">} Task */

/** @param {Job} job */
export const taskNoun = ({ spec }) => (spec?.machines ? "Rank" : "Task");

/** @param {View} view @param {string} id */
export function tasksTab(view, id) {
  const { status, cursor, sort } = Object.fromEntries(view.query);
  const order = view.query.get("order") === "descending" ? "descending" : "ascending";
  /** @type {Schema<"Page_Task"> | null} */
  let page = null;
  let isCut = false;
  /** The array's counts when its tasks were sorted. The tasks are the same as long as the counts are. */
  let sortedCounts = "";
  let reloadAt = 0;

  /** @param {Job} job */
  async function loadSorted(job) {
    const counts = JSON.stringify([job.status, job.array]);
    if (counts === sortedCounts || (now() < reloadAt && !job.completed_at)) return;

    const tasks = [];
    /** @type {string | null} */
    let next = null;
    do {
      const part = await view.get(`jobs/${id}/tasks`, { status, cursor: next, limit: TASKS_PER_REQUEST });
      tasks.push(...part.items);
      next = part.next_cursor;
    } while (next && tasks.length < MAX_SORTED_TASKS);

    const start = Number(cursor) || 0;
    const end = start + TASKS_PER_PAGE;
    page = { items: sortedBy(tasks, sort, order).slice(start, end), next_cursor: end < tasks.length ? String(end) : null };
    isCut = Boolean(next);
    sortedCounts = counts;
    reloadAt = now() + Math.ceil(tasks.length / TASKS_PER_REQUEST) * RELOAD_DELAY_MS;
  }

  /** @param {string} name @param {Task[]} tasks */
  function valueColumn(name, tasks) {
    const isSorted = name === sort;
    const address = route.changed({ sort: name, order: isSorted && order === "ascending" ? "descending" : null });
    const isNumeric = tasks.some((task) => Number.isFinite(sortKey(task, name)));
    return {
      heading: [el("a.sort", { href: address, title: `Sort by ${name}` }, name), isNumeric ? "num" : "value", ...(isSorted ? [order] : [])],
      cell: (task) => el("span", { title: valueOf(task, name) }, valueOf(task, name)),
    };
  }

  return {
    /** @param {Job} job */
    async load(job) {
      if (sort) await loadSorted(job);
      else page = await view.get(`jobs/${id}/tasks`, { status, cursor });
    },

    /** @param {Job} job */
    draw(job) {
      if (!page) return null;

      const { items } = page;
      const names = [...new Set([...items.flatMap((task) => Object.keys(task.values)), ...(sort ? [sort] : [])])].toSorted();
      const columns = names.filter((name, n) => n < MAX_VALUE_COLUMNS || name === sort).map((name) => valueColumn(name, items));
      const logAddress = (task) => !job.redacted && task.job_id && jobLink(task.job_id);
      return [
        filters(
          statusFilter(GROUPS.filter(([, one]) => one !== "HELD")),
          sort && anchor(route.changed({ sort: null, order: null }), "Sort by number", "button"),
        ),
        isCut && el("p.wait", `Only the first ${count(MAX_SORTED_TASKS)} tasks are sorted and shown.`),
        names.length > columns.length &&
          el("p.quiet", `The table shows ${columns.length} of ${names.length} values. A task's page has all.`),
        items.length ? runTable(taskNoun(job), items, logAddress, columns) : empty("No task is in this state."),
        pager(page.next_cursor, "First", "Next"),
      ];
    },
  };
}

/** @param {Task} task @param {string} name */
const valueOf = ({ values }, name) => (Object.hasOwn(values, name) ? values[name] : null);

/** A number if the value is one, and else the text. A missing value and NaN have no key. @param {Task} task @param {string} name */
function sortKey(task, name) {
  const text = valueOf(task, name)?.trim() ?? "";
  if (/^([+-]?nan)?$/i.test(text)) return null;
  if (/^[+-]?inf(inity)?$/i.test(text)) return text.startsWith("-") ? -Infinity : Infinity;
  return /^[+-]?(\d+(\.\d*)?|\.\d+)(e[+-]?\d+)?$/i.test(text) ? Number(text) : text;
}

/** In both orders, numbers come first, then texts, then tasks without the value. @param {Task[]} tasks @param {string} name */
function sortedBy(tasks, name, /** @type {"ascending" | "descending"} */ order) {
  const sign = order === "ascending" ? 1 : -1;
  const { compare: compareTexts } = new Intl.Collator("en", { numeric: true });
  const rank = (key) => (key === null ? 2 : typeof key === "string" ? 1 : 0);
  const compare = (a, b) => rank(a) - rank(b) || (a === b ? 0 : sign * (typeof a === "string" ? compareTexts(a, b) : a - b));

  const keyed = tasks.map((task) => ({ task, key: sortKey(task, name) }));
  return keyed.toSorted((a, b) => compare(a.key, b.key)).map(({ task }) => task);
}
