// The files of a job, an array or a pipeline: outputs, inputs and checkpoints.

import {
  ago,
  anchor,
  button,
  bytes,
  choice,
  code,
  download,
  el,
  empty,
  ended,
  field,
  filterField,
  filters,
  pager,
  plural,
  route,
  select,
  setFilter,
  table,
} from "../lib/all.js";
import { previewButton } from "./preview.js";

/** A link to the outputs of an attempt, if any are kept. @param {Job} job @param {Attempt} attempt */
export const attemptFiles = (job, { number, outputs }) =>
  !job.redacted && outputs && anchor(route.to(`jobs/${job.id}`, { tab: "files", attempt: number }), plural(outputs.files, "file"));

/** @param {string} kind @param {Job} [job] */
function kindChoice(kind, job) {
  const kinds = [
    ["Outputs", "outputs"],
    ["Inputs", "inputs"],
  ];
  if (job?.spec?.checkpoint) kinds.push(["Checkpoint", "checkpoint"]);

  const show = (chosen) => {
    const parameters = { inputs: chosen === "inputs" || null, checkpoint: chosen === "checkpoint" || null, attempt: null };
    route.open(route.changed(parameters));
  };
  return choice("Which files", kinds, kind, show);
}

/** Appears only if an earlier attempt has outputs. @param {Job} job */
function attemptChoice({ attempts }) {
  const kept = attempts.filter(({ outputs }) => outputs).toReversed();
  if (kept.every((attempt) => attempt === attempts.at(-1))) return null;

  const options = [["", "Newest"], ...kept.map(({ number }) => [String(number), number])];
  return field("attempt", select(options, route.parameter("attempt"), { onchange: (event) => setFilter("attempt", event.target.value) }));
}

/** The number and size of the listed files, and their origin. @param {string} kind @param {Job} job */
function totals(kind, job, attempt) {
  const size = (of) => `${plural(of.files, "file")}, ${bytes(of.bytes)} in all`;
  if (kind === "checkpoint") {
    const newest = job.checkpoints.find(({ lost }) => !lost);
    return newest && [`${size(newest)}, saved `, ago(newest.saved_at), ". "];
  }

  const outputs = job.attempts.find(({ number }) => number === attempt)?.outputs ?? job.outputs;
  const origin = attempt && job.attempts.length > 1 ? `, from attempt ${attempt}` : "";
  return kind === "outputs" && outputs && `${size(outputs)}${origin}. `;
}

/**
 * @param {View} view
 * @param {"jobs" | "pipelines"} list
 */
export function filesTab(view, list, id) {
  const kind = ["inputs", "checkpoint"].find((name) => view.query.get(name) === "true") ?? "outputs";
  const chosenAttempt = Number(view.query.get("attempt")) || null;
  const selector = { inputs: kind === "inputs" || null, checkpoint: kind === "checkpoint" || null, attempt: chosenAttempt };
  const query = { ...selector, pattern: view.query.get("pattern"), cursor: view.query.get("cursor") };
  // The listed attempt is downloaded, even if a later one has ended since.
  const attempt = () => (kind === "outputs" ? page?.attempt : null);
  const save = (what) => download(`${list}/${id}/files/download`, { ...selector, attempt: attempt(), ...what });
  /** @type {Schema<"FilePage"> | null} */
  let page = null;
  let problem = "";
  let isFinal = false;

  /** @param {Schema<"File">} file */
  const row = (file) => [
    [code(file.kind === "directory" ? `${file.path}/` : file.path), file.target && el("small", `link to ${file.target}`)],
    file.kind === "file" && bytes(file.size),
    ago(file.modified_at),
    previewButton(file, `${list}/${id}/files/download`, { ...selector, attempt: attempt() }),
    file.kind === "file" && button("Download", () => save({ path: file.path }), { class: "small", "aria-label": `Download ${file.path}` }),
  ];

  const nothing = ({ unfinished }, job) => {
    if (query.pattern) return empty("No file matches the pattern.");
    if (kind === "checkpoint") return empty("No checkpoint has been saved.");
    if (unfinished) return empty("There are no files yet.", "Outputs appear here when an attempt has ended.");
    if (!query.inputs && job?.spec?.outputs.length) return empty("No files came out.", "The job names outputs, but none were kept.");
    return query.inputs
      ? empty(
          "No files went in.",
          "Send a directory with ",
          code("--send DIR"),
          ", or name the outputs of earlier jobs as ",
          code("inputs"),
          ".",
        )
      : empty(
          "No files came out.",
          "Name the files to keep with ",
          code("--output-file PATTERN"),
          ", or as ",
          code("outputs"),
          " in a job file.",
        );
  };

  return {
    /** @param {Job} [job] */
    async load(job) {
      // Files that will not change are not listed again.
      if (isFinal) return;
      try {
        page = await (list === "jobs" ? view.get(`jobs/${id}/files`, query) : view.get(`pipelines/${id}/files`, query));
        problem = "";
        isFinal = Boolean(job && !page?.unfinished && (query.inputs || ended(job.status)));
      } catch (failure) {
        if (view.signal.aborted || !failure.status || failure.status === 401) throw failure;
        [page, problem] = [null, failure.message];
      }
    },

    /** @param {Job} [job] */
    draw: (job) =>
      el(
        "div",
        { key: "files" },
        filters(
          kindChoice(kind, job),
          job && kind === "outputs" && attemptChoice(job),
          filterField("pattern", { placeholder: "dist/*.deb" }),
          page?.items.length
            ? button(
                query.pattern ? "Download these" : "Download all",
                () => save({ pattern: query.pattern, partial: Boolean(page?.unfinished || page?.incomplete) }),
                { title: "As a tar" },
              )
            : null,
        ),
        problem && empty(query.checkpoint ? "No checkpoint is available." : "The files cannot be listed.", problem),
        page &&
          (page.items.length
            ? [
                el("p.quiet", [
                  job && totals(kind, job, page.attempt),
                  page.unfinished > 0 && `More may come from ${plural(page.unfinished, "unfinished job")}.`,
                ]),
                table("Files", ["Name.main", "Size.num", "Modified.num.wide", "Preview.optional", "Download"], page.items, null, row),
              ]
            : page.next_cursor
              ? empty("No file so far matches the pattern.", "The next page may have some.")
              : nothing(page, job)),
        page && pager(page.next_cursor, "First", "Next"),
      ),
  };
}
