// Shows a line as a terminal would: colours, carriage returns and backspaces.
//
//   "10 %\r20 %\x1b[32m done"  →  "20 % done", the last word green

import { el } from "../lib/all.js";
import { indexed, readable } from "./colours.js";
import { withLinks } from "./links.js";

const PLAIN = { classes: "", vars: {} };
// Colours, other control sequences, titles or links of the terminal, and single control characters.
const SPECIAL = /\x1b\[([\d;:]*)m|\x1b\[(\d*)K|\x1b\[[\d;?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[ -/]*.?|[\r\b]/g;
const FLAGS = { 1: "bold", 2: "dim", 3: "italic", 4: "under", 7: "inverse", 9: "strike" };
const COLOURS = ["dim", "inverse"];
// The parts that codes such as 30 to 37 colour, and the first colour of each ten.
const TENS = { 3: ["colour", 0], 4: ["ground", 0], 9: ["colour", 8], 10: ["ground", 8] };
const ENDS = { 22: ["bold", "dim"], 23: ["italic"], 24: ["under"], 27: ["inverse"], 29: ["strike"] };

/** The most colour codes that go on to the next line. */
const MAX_CARRIED = 12;

/** The colour codes that hold after a line. `before`: those that held before it. @param {string[]} before */
export function carry(before, line) {
  if (!line.includes("\x1b[")) return before;
  let codes = before;
  for (const [code, numbers] of line.matchAll(/\x1b\[([\d;:]*)m/g))
    codes = /^0*$/.test(numbers) ? [] : [...codes.slice(1 - MAX_CARRIED), code];
  return codes;
}

/** @param {string[]} carried see `carry` @returns {(Node | string)[]} */
export function draw(line, carried = []) {
  const text = carried.join("") + (line.endsWith("\r") ? line.slice(0, -1) : line);
  return withLinks(/[\x1b\r\b]/.test(text) ? runs(terminal(text)) : [{ text, wrap: String }]);
}

/** Each character with the pen that wrote it. */
function terminal(text) {
  const cells = [];
  const style = { flags: new Set(), colour: null, ground: null };
  let pen = PLAIN;
  let column = 0;
  const write = (part) => {
    for (const character of part) cells[column++] = [character, pen];
  };
  let from = 0;
  for (const found of text.matchAll(SPECIAL)) {
    write(text.slice(from, found.index));
    from = found.index + found[0].length;
    if (found[0] === "\r") column = 0;
    else if (found[0] === "\b") column = Math.max(0, column - 1);
    else if (found[1] !== undefined) pen = colours(style, found[1]);
    else if (found[2] !== undefined) erase(cells, column, found[2]);
  }
  write(text.slice(from));
  return cells;
}

function erase(cells, column, kind) {
  if (kind === "" || kind === "0") cells.length = Math.min(cells.length, column);
  else for (let n = 0; n < (kind === "2" ? cells.length : column + 1); n++) cells[n] = [" ", PLAIN];
}

function colours(style, codes) {
  const numbers = codes.split(/[;:]/).map(Number);
  for (let n = 0; n < numbers.length; n++) {
    const code = numbers[n];
    if (code === 0) {
      style.flags.clear();
      style.colour = style.ground = null;
    } else if (FLAGS[code]) style.flags.add(FLAGS[code]);
    else if (ENDS[code]) for (const flag of ENDS[code]) style.flags.delete(flag);
    else if (code === 38 || code === 48) {
      const [colour, used] =
        numbers[n + 1] === 5
          ? [indexed(Math.min(255, numbers[n + 2] || 0)), 2]
          : [[0, 1, 2].map((part) => Math.min(255, numbers[n + 2 + part] || 0)), 4];
      style[code === 38 ? "colour" : "ground"] = colour;
      n += used;
    } else {
      const [part, first] = TENS[Math.floor(code / 10)] ?? [];
      if (part && code % 10 < 8) style[part] = indexed(first + (code % 10));
      else if (part && code % 10 === 9) style[part] = null;
    }
  }
  const key = [...style.flags, style.colour, "on", style.ground].join(" ");
  let pen = pens.get(key);
  if (!pen) {
    if (pens.size >= MOST) pens.clear();
    pens.set(key, (pen = penOf(style)));
  }
  return pen;
}

/** A log has few pens, but many lines. */
const pens = new Map();
const MOST = 1000;

function penOf({ flags, colour, ground }) {
  const coloured = colour || ground || COLOURS.some((flag) => flags.has(flag));
  return {
    classes: [...flags].filter((flag) => !COLOURS.includes(flag)).join(" "),
    vars: coloured ? readable({ colour, ground, inverse: flags.has("inverse"), dim: flags.has("dim") }) : {},
  };
}

/** Joins neighbouring cells that have the same pen. @returns {import("./links.js").Run[]} */
function runs(cells) {
  const found = [];
  for (let from = 0; from < cells.length;) {
    const pen = cells[from]?.[1] ?? PLAIN;
    let text = "";
    let to = from;
    for (; to < cells.length && (cells[to]?.[1] ?? PLAIN) === pen; to++) text += cells[to]?.[0] ?? " ";
    from = to;
    const styled = (part) => el("span", { class: pen.classes || null, vars: pen.vars }, part);
    found.push({ text, wrap: pen === PLAIN ? String : styled });
  }
  return found;
}
