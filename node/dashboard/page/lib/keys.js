// Keys that work on every page. Elements with `data-key` add others. Somebody who dictates can switch them off.

import { el } from "./dom.js";
import { dialog } from "./parts.js";
import * as route from "./route.js";

const GO = { o: "", j: "jobs", p: "pipelines", t: "templates", s: "schedules", l: "limits", w: "workers", e: "events", c: "cluster" };

const HELP = [
  ["/", "Filter, or search in a log"],
  ["j k", "Next and previous row"],
  ["Enter", "Open the row"],
  ["x", "Select the row"],
  ["g then o j p t s l w e c", "Go to Overview, Jobs, Pipelines, Templates, Schedules, Limits, Workers, Events, Cluster"],
  ["c", "Submit a job"],
  ["End Home", "In a log: follow its end, go to its beginning"],
  ["?", "This list"],
];

const OFF = "hodei.keys-off";

let going = 0;

export function keys() {
  addEventListener("keydown", (event) => {
    const target = /** @type {HTMLElement} */ (event.target);
    if (event.ctrlKey || event.metaKey || event.altKey || localStorage.getItem(OFF) || document.querySelector("dialog[open]")) return;
    if (target.matches("input:not([type=checkbox]), textarea, select")) {
      if (event.key === "Escape") target.blur();
      return;
    }
    if (press(event.key)) event.preventDefault();
  });
}

function press(key) {
  const path = Date.now() - going < 1500 ? GO[key] : key === "c" ? "submit" : undefined;
  going = key === "g" ? Date.now() : 0;
  const found = /** @type {any} */ (document.querySelector(key === "x" ? "tr:focus-within input[type=checkbox]" : "[data-key='/']"));
  if (path !== undefined) route.open(route.to(path));
  else if (key === "j" || key === "k") return row(key === "j" ? 1 : -1);
  else if (key === "x" && found) found.click();
  else if (key === "/" && found) found.select();
  else if (key === "?") help();
  else return key === "g";
  return true;
}

function row(step) {
  const rows = [...document.querySelectorAll("#content tbody tr")].filter((row) => row.querySelector("a"));
  const at = rows.findIndex((row) => row.contains(document.activeElement));
  const next = rows[at < 0 ? 0 : Math.min(rows.length - 1, Math.max(0, at + step))];
  next?.querySelector("a")?.focus();
  next?.scrollIntoView({ block: "nearest" });
  return Boolean(next);
}

export function help() {
  const toggle = (event) => (event.target.checked ? localStorage.removeItem(OFF) : localStorage.setItem(OFF, "yes"));
  dialog(
    "Keys",
    () => undefined,
    el("h2", "Keys"),
    el(
      "dl.facts",
      HELP.map(([keys, what]) =>
        el(
          "div",
          el(
            "dt",
            keys.split(" ").map((key) => (key === "then" ? " then " : [el("kbd", key), " "])),
          ),
          el("dd", what),
        ),
      ),
    ),
    el("label", el("input", { type: "checkbox", checked: !localStorage.getItem(OFF), onchange: toggle }), " Use these keys"),
    el("form", { method: "dialog", class: "actions" }, el("button", "Close")),
  );
}
