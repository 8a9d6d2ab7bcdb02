// Times, kept up to date by one clock.

import { el } from "./dom.js";
import { span } from "./format.js";

const full = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeStyle: "medium" });
const short = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

/** Milliseconds by which the server's clock is ahead of this machine's. */
let ahead = 0;

export function setClock(date) {
  const server = date ? Date.parse(date) : NaN;
  // The header has whole seconds, so a smaller difference says nothing.
  if (!Number.isNaN(server)) ahead = Math.abs(server - Date.now()) > 1500 ? server - Date.now() : 0;
}

export const now = () => Date.now() + ahead;

export const ago = (at) => (at ? clocked("ago", at) : "–");

export const timeLeft = (until) => (until ? clocked("left", until) : null);

export function took(from, to) {
  if (!from) return "–";
  return to ? span(Date.parse(to) - Date.parse(from)) : clocked("since", from);
}

/** With the date, if it is another day. */
export function exact(at) {
  const date = new Date(at);
  return (date.toDateString() === new Date(now()).toDateString() ? short : full).format(date);
}

function clocked(kind, at) {
  return el("time", { datetime: at, title: exact(at), "data-clock": kind }, text(kind, at));
}

function text(kind, at) {
  const passed = now() - Date.parse(at);
  if (kind === "since") return span(Math.max(0, Math.floor(passed / 1000) * 1000) || 0);
  if (kind === "left") return span(Math.max(0, Math.floor(-passed / 1000) * 1000));
  if (passed < -1000) return `in ${span(-passed)}`;
  if (passed < 5000) return "just now";
  return `${coarse(passed)} ago`;
}

function coarse(ms) {
  const [name, unit] = Object.entries({ d: 86400e3, h: 3600e3, m: 60e3 }).find(([, unit]) => ms >= unit) ?? ["s", 1000];
  return `${Math.floor(ms / unit)}${name}`;
}

setInterval(() => {
  if (document.hidden) return;
  for (const node of document.querySelectorAll("time[data-clock]")) {
    const next = text(node.getAttribute("data-clock"), node.getAttribute("datetime"));
    if (node.textContent !== next) node.textContent = next;
  }
}, 1000);
