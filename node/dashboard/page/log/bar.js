// The tool bar of a log.

import { button, count, el, plural, select, show } from "../lib/all.js";

/** @param {LogViewer} viewer */
export function bar(viewer) {
  const element = el("div.bar-log", { role: "toolbar", "aria-label": "Log" });
  let timer = 0;
  const typed = () => element.querySelector("input").value;

  const update = () =>
    show(
      element,
      el(
        "label.find",
        el("span.hidden", "Search the log"),
        el("input", {
          type: "search",
          placeholder: "Search the whole log",
          "data-key": "/",
          "aria-invalid": viewer.find.problem ? "true" : null,
          oninput: () => {
            clearTimeout(timer);
            timer = setTimeout(() => viewer.search(typed(), viewer.find.regex), 200);
          },
          onkeydown: (event) => {
            if (event.key !== "Enter") return;
            event.preventDefault();
            if (typed() === viewer.find.text) viewer.step(event.shiftKey ? -1 : 1);
          },
        }),
      ),
      toggle("Search with a regular expression", "Regex", viewer.find.regex, () => viewer.search(typed(), !viewer.find.regex)),
      el("span.hits", { role: "status" }, hits(viewer.find)),
      [
        ["Previous hit", "↑", -1],
        ["Next hit", "↓", 1],
      ].map(([label, word, step]) =>
        button(word, () => viewer.step(step), { "aria-label": label, repeats: true, disabled: !viewer.find.hits.length }),
      ),
      toggle("Show only lines with a hit", "Only hits", viewer.only, () => {
        viewer.only = !viewer.only;
        viewer.choose();
      }),
      el("span.space"),
      select(
        [
          ["", "Both streams"],
          ["stdout", "Output"],
          ["stderr", "Errors"],
        ],
        viewer.stream,
        {
          "aria-label": "Streams",
          onchange: async (event) => {
            viewer.stream = event.target.value;
            await viewer.choose();
            if (viewer.find.text) viewer.search(viewer.find.text, viewer.find.regex);
          },
        },
      ),
      select(
        [
          ["", "No times"],
          ["passed", "Time passed"],
          ["clock", "Time of day"],
        ],
        viewer.taste.times,
        { "aria-label": "Times", onchange: (event) => viewer.prefer({ times: event.target.value }) },
      ),
      toggle("Wrap long lines", "Wrap", viewer.taste.wrap, () => viewer.prefer({ wrap: !viewer.taste.wrap })),
      button("Download", () => viewer.download(), { title: "The log as it was written, byte for byte" }),
    );
  update();
  return { element, update };
}

function hits({ text, problem, hits, at }) {
  if (problem) return problem;
  if (!text) return "";
  if (!hits.length) return "No hits";
  return at < 0 ? plural(hits.length, "hit") : `${count(at + 1)} of ${count(hits.length)}`;
}

const toggle = (title, word, on, change) => button(word, change, { "aria-pressed": String(on), title, repeats: true });
