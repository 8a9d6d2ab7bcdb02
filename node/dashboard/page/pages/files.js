// The files of a job, an array or a pipeline: what came out, and what went in.

import { ago, button, bytes, code, download, el, empty, filterChoice, filterField, filters, pager, plural, table } from "../lib/all.js";

/**
 * @param {View} view
 * @param {"jobs" | "pipelines"} list
 */
export function filesTab(view, list, id) {
  const query = { inputs: view.query.get("inputs") === "true" || null, pattern: view.query.get("pattern"), cursor: view.query.get("cursor") };
  const save = (what) => download(`${list}/${id}/files/download`, { inputs: query.inputs, ...what });
  /** @type {Schema<"FilePage"> | null} */
  let page = null;
  let problem = "";

  /** @param {Schema<"File">} file */
  const row = (file) => [
    [code(file.kind === "directory" ? `${file.path}/` : file.path), file.target && el("small", `link to ${file.target}`)],
    file.kind === "file" && bytes(file.size), ago(file.modified_at),
    file.kind === "file" && button("Download", () => save({ path: file.path }), { class: "small", "aria-label": `Download ${file.path}` }),
  ];

  const nothing = ({ unfinished }, job) => {
    if (query.pattern) return empty("No file matches the pattern.");
    if (unfinished) return empty("There are no files yet.", "Outputs appear here when their job has ended.");
    if (!query.inputs && job?.spec?.outputs.length) return empty("No files came out.", "The job names outputs, but none were kept.");
    return query.inputs ? empty("No files went in.", "Send a directory with ", code("--send DIR"), ", or name the outputs of earlier jobs as ", code("inputs"), ".")
      : empty("No files came out.", "Name the files to keep with ", code("--output-file PATTERN"), ", or as ", code("outputs"), " in a job file.");
  };

  return {
    async load() {
      // Files that will not change are not listed again.
      if (page && !page.unfinished && list === "jobs") return;
      try {
        page = await (list === "jobs" ? view.get(`jobs/${id}/files`, query) : view.get(`pipelines/${id}/files`, query));
        problem = "";
      } catch (failure) {
        if (view.signal.aborted || !failure.status || failure.status === 401) throw failure;
        [page, problem] = [null, failure.message];
      }
    },

    /** @param {Job} [job] */
    draw: (job) => el("div", { key: "files" },
      filters(
        filterChoice("Which files", "inputs", [["Outputs", ""], ["Inputs", "true"]]),
        filterField("pattern", { placeholder: "dist/*.deb" }),
        page?.items.length ? button(query.pattern ? "Download these" : "Download all", () => save({ pattern: query.pattern, partial: Boolean(page?.unfinished || page?.incomplete) }), { title: "As a tar" }) : null),
      problem && empty("The files cannot be listed.", problem),
      page && (page.items.length ? [
        el("p.quiet", [
          job?.outputs && !query.inputs && `${plural(job.outputs.files, "file")}, ${bytes(job.outputs.bytes)} in all.`,
          page.unfinished > 0 && `More may come from ${plural(page.unfinished, "unfinished job")}.`,
        ].filter(Boolean).join(" ")),
        table("Files", ["Name.main", "Size.num", "Modified.num.wide", "Download"], page.items, null, row),
      ] : page.next_cursor ? empty("No file so far matches the pattern.", "The next page may have some.") : nothing(page, job)),
      page && pager(page.next_cursor, "First", "Next")),
  };
}
