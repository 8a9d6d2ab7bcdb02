// The jobs of a pipeline as a graph: each stands to the right of those that it depends on, or below them if the page is too narrow.

import { count, el, ended, progress, stateOf, stateWord, status, svg, took } from "../lib/all.js";
import { jobLink } from "./jobs.js";

// Sizes in pixels. A box has the same height in style.css.
const BOX_HEIGHT = 50;
const MAX_BOX_WIDTH = 190;
const READABLE_BOX_WIDTH = 120;
const MIN_BOX_WIDTH = 104;
/** The gaps between a box and its dependencies, and between the boxes of one layer. */
const LAYER_GAP = 32;
const BOX_GAP = 12;
/** A matrix with more jobs is one box. */
const MAX_UNFOLDED = 6;
/** More boxes could not be read. */
const MAX_BOXES = 200;

/**
 * @param {PipelineJob[]} jobs
 * @param {(statuses: string) => string} filtered the address of the pipeline's jobs with some statuses
 * @param {number} reserved the pixels to leave free beside the graph, if it still fits then
 */
export function graph(jobs, filtered, reserved) {
  const boxes = fold(jobs, filtered);
  if (boxes.length > MAX_BOXES || (boxes.length === jobs.length && !jobs.some((job) => job.depends_on.length || job.allowed_failure)))
    return null;

  const layers = place(boxes);
  const available = pageWidth();
  const narrow = layout(layers, available - reserved);
  const isReadable = narrow.size.width <= available - reserved && narrow.boxWidth >= READABLE_BOX_WIDTH;
  const { isVertical, boxWidth, size, corner } = isReadable ? narrow : layout(layers, available);

  const line = (from, to) => {
    const [start, end] = [corner(from), corner(to)];
    if (isVertical) {
      const [x, y, toX] = [start.x + boxWidth / 2, start.y + BOX_HEIGHT, end.x + boxWidth / 2];
      return `M${x} ${y}C${x} ${end.y} ${toX} ${y} ${toX} ${end.y}${to.job ? "" : `v${BOX_HEIGHT}`}`;
    }

    const [x, y, toY] = [start.x + boxWidth, start.y + BOX_HEIGHT / 2, end.y + BOX_HEIGHT / 2];
    return `M${x} ${y}C${end.x} ${y} ${x} ${toY} ${end.x} ${toY}${to.job ? "" : `h${boxWidth}`}`;
  };
  const box = (cell) => node(cell.job, { left: `${corner(cell).x}px`, top: `${corner(cell).y}px`, width: `${boxWidth}px` });

  const cells = layers.flat();
  const lines = cells.flatMap((cell) => cell.from.map((from) => line(from, cell)));
  return el(
    "div.graph-frame",
    el(
      "div.scroll.graph",
      { role: "group", "aria-label": "Jobs and what they depend on" },
      el(
        "div",
        { vars: { width: `${size.width}px`, height: `${size.height}px` } },
        svg("svg", { ...size, "aria-hidden": "true" }, svg("path", { d: lines.join("") })),
        cells.filter((cell) => cell.job).map(box),
      ),
    ),
    size.width > available && el("p.quiet", "Scroll sideways to see the whole graph."),
  );
}

function pageWidth() {
  const content = /** @type {HTMLElement} */ (document.getElementById("content"));
  return content.clientWidth - 2 * parseFloat(getComputedStyle(content).paddingLeft);
}

/** Chooses the direction and the width of the boxes so that the graph fits the `available` width. `corner` is a cell's upper left. */
function layout(layers, available) {
  const largest = Math.max(...layers.map((layer) => layer.length));
  const fittingWidth = (boxes, gap) => Math.floor((available + gap) / boxes) - gap;
  const [sideways, downwards] = [fittingWidth(layers.length, LAYER_GAP), fittingWidth(largest, BOX_GAP)];
  const isVertical = sideways < READABLE_BOX_WIDTH && downwards > sideways;
  const boxWidth = Math.max(MIN_BOX_WIDTH, Math.min(MAX_BOX_WIDTH, isVertical ? downwards : sideways));

  const layerStep = (isVertical ? BOX_HEIGHT : boxWidth) + LAYER_GAP;
  const boxStep = (isVertical ? boxWidth : BOX_HEIGHT) + BOX_GAP;
  const point = (along, across) => (isVertical ? { x: across, y: along } : { x: along, y: across });
  // Short layers stand in the middle, but not far from the beginning of long ones.
  const corner = ({ column, row }) => point(column * layerStep, (row + Math.min(3, (largest - layers[column].length) / 2)) * boxStep);

  const end = point(layers.length * layerStep - LAYER_GAP, largest * boxStep - BOX_GAP);
  return { isVertical, boxWidth, size: { width: end.x, height: end.y }, corner };
}

/** A box for each job, or for a large matrix, which names its failures first. @param {PipelineJob[]} jobs */
function fold(jobs, filtered) {
  const matrices = new Map();
  const matrixOf = (name) => name?.split("/")[0];
  for (const job of jobs) if (job.name?.includes("/")) matrices.set(matrixOf(job.name), [...(matrices.get(matrixOf(job.name)) ?? []), job]);
  for (const [name, members] of matrices) if (members.length <= MAX_UNFOLDED) matrices.delete(name);
  const boxOf = (name) => (matrices.has(matrixOf(name)) ? matrixOf(name) : name);
  const after = (members) => [...new Set(members.flatMap((job) => job.depends_on).map(boxOf))];
  const single = jobs
    .filter((job) => !matrices.has(matrixOf(job.name)))
    .map((job) => ({
      key: job.id,
      name: job.name,
      state: stateOf(job),
      href: jobLink(job.id),
      depends_on: after([job]),
      detail: detail(job),
    }));
  return [
    ...single,
    ...[...matrices].map(([name, members]) => {
      const failed = members.filter((job) => ["FAILED", "TIMEOUT"].includes(job.status) && !job.allowed_failure);
      const states = new Set(members.map((job) => (job.allowed_failure ? "COMPLETED" : stateOf(job))));
      const state = failed.length
        ? "FAILED"
        : (["RUNNING", "SCHEDULED", "PENDING", "HELD", "CANCELLED", "COMPLETED"].find((one) => states.has(one)) ?? "SKIPPED");
      const text = failed.length
        ? `${count(failed.length)} of ${count(members.length)} failed: ${failed.map((job) => job.name).join(", ")}`
        : `${count(members.filter((job) => ended(job.status)).length)} of ${count(members.length)} ended`;
      const href = failed.length === 1 ? jobLink(failed[0].id) : filtered(failed.length ? "FAILED,TIMEOUT" : "");
      return { key: name, name, state, href, depends_on: after(members), detail: el("small", { title: text }, text) };
    }),
  ];
}

/** @param {PipelineJob} job */
const detail = (job) =>
  job.array && !job.allowed_failure
    ? progress(job)
    : el(
        "small",
        job.allowed_failure ? "Allowed failure" : stateWord(stateOf(job)),
        job.started_at && [", ", took(job.started_at, job.completed_at)],
      );

const node = ({ key, name, state, href, depends_on, detail }, vars) =>
  el(
    "a",
    { key, class: `node ${state.toLowerCase()}`, href, title: depends_on.length ? `${name}, after ${depends_on.join(", ")}` : name, vars },
    status(state, name ?? "–"),
    detail,
  );

/** Columns of cells. Where a line passes a column, it has a cell without a job, so that it crosses no job. */
function place(jobs) {
  const cells = jobs
    .toSorted((a, b) => (a.name ?? "").localeCompare(b.name ?? "", "en", { numeric: true }))
    .map((job) => ({ job, column: -1, row: 0, from: /** @type {any[]} */ ([]), before: new Set() }));
  const named = new Map(cells.map((cell) => [cell.job.name, cell]));
  const columns = /** @type {any[][]} */ ([]);
  const put = (cell) => {
    (columns[cell.column] ??= []).push(cell);
    return cell;
  };
  const visit = (cell) => {
    if (cell.column >= 0) return cell;
    cell.column = 0;
    const needs = cell.job.depends_on.filter((name) => named.has(name)).map((name) => visit(named.get(name)));
    cell.column = Math.max(0, ...needs.map((need) => need.column + 1));
    cell.before = new Set(needs.flatMap((need) => [need, ...need.before]));
    // What another need waits for already has no line of its own.
    cell.from = needs
      .filter((need) => !needs.some((other) => other.before.has(need)))
      .map((need) => {
        let last = need;
        while (last.column + 1 < cell.column) last = last.next ??= put({ column: last.column + 1, from: [last] });
        return last;
      });
    return put(cell);
  };
  cells.forEach(visit);
  for (const column of columns) {
    const wish = ({ from }) => from.reduce((sum, cell) => sum + cell.row, 0) / (from.length || 1);
    column.toSorted((a, b) => wish(a) - wish(b)).forEach((cell, row) => (cell.row = row));
  }
  return columns;
}
