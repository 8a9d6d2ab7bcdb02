// A shape, a word and a colour for each state.

import { el, svg } from "./dom.js";
import { sentence } from "./format.js";

const RING = "M8 1a7 7 0 1 1 0 14A7 7 0 0 1 8 1Zm0 1.7a5.3 5.3 0 1 0 0 10.6A5.3 5.3 0 0 0 8 2.7Z";
// Drawn on 16 × 16. A shape differs from the others also without its colour.
const SHAPES = {
  done: ["M8 1a7 7 0 1 0 0 14A7 7 0 0 0 8 1Zm3.6 5.2-4.3 4.6a.8.8 0 0 1-1.1 0L4.4 9.1a.8.8 0 0 1 1.1-1.1l1.2 1.2 3.8-4a.8.8 0 0 1 1.1 1Z"],
  failed: ["M8 .6 15.4 8 8 15.4.6 8ZM7.2 4.5v4.3h1.6V4.5Zm0 5.4v1.6h1.6V9.9Z"],
  running: [RING, "M8 4.2a3.8 3.8 0 0 1 0 7.6Z"],
  waiting: ["M3 1.5h10v1.6L9.2 8 13 12.9v1.6H3v-1.6L6.8 8 3 3.1Zm2.2 1.7L8 6.8l2.8-3.6Z"],
  stopped: [`${RING}M4.8 7.2h6.4v1.6H4.8Z`],
  late: [`${RING}M7.2 4.5h1.6v3.2l2.3 2.3-1.1 1.1-2.8-2.8Z`],
  held: ["M3.5 2h3.2v12H3.5Zm5.8 0h3.2v12H9.3Z"],
  warning: ["M8 1.3 15.3 14.3H.7ZM7.2 6v4h1.6V6Zm0 5v1.6h1.6V11Z"],
  off: [RING],
};

// Shape and colour → states.
const LOOKS = {
  "done good": "COMPLETED AVAILABLE WORKING HEALTHY",
  "failed bad": "FAILED",
  "late bad": "TIMEOUT",
  "running busy": "RUNNING ACTIVE BUSY",
  "waiting wait": "PENDING CREATING CONNECTING",
  "waiting busy": "SCHEDULED",
  "held quiet": "HELD",
  "held wait": "DRAINING MAINTENANCE",
  "stopped quiet": "CANCELLED TERMINATING TERMINATED DISABLED",
  "warning wait": "SET_ASIDE LACKING",
  "warning bad": "DISCONNECTED TROUBLE UNREACHABLE LOST",
};

export const ended = (status) => ["COMPLETED", "FAILED", "CANCELLED", "TIMEOUT"].includes(status);

export const waiting = (status) => ["PENDING", "SCHEDULED", "HELD"].includes(status);

export function shape(state) {
  const look = Object.keys(LOOKS).find((look) => LOOKS[look].split(" ").includes(state)) ?? "off quiet";
  const [name, tone] = look.split(" ");
  return svg(
    "svg",
    { class: `shape ${tone}`, viewBox: "0 0 16 16", "aria-hidden": "true" },
    SHAPES[name].map((path) => svg("path", { d: path, "fill-rule": "evenodd" })),
  );
}

/** What was skipped counts as cancelled or completed. */
export const stateOf = ({ status, reason }) => (reason?.kind === "skipped" ? "SKIPPED" : status);

// The API spells these two differently from the command line.
const WORDS = { COMPLETED: "Succeeded", AVAILABLE: "Ready" };

export const stateWord = (state) => WORDS[state] ?? sentence(state.toLowerCase());

export const status = (state, word = stateWord(state)) => el("span.status", shape(state), el("span", word));
