// The lines around what is shown. A log may have millions, so the others are not kept.
// The server counts lines from 1 (`sequence`), the page from 0 (`n`).

import { get } from "../lib/all.js";
import { carry } from "./ansi.js";
import { Pieces } from "./pieces.js";

const BLOCK = 500;
const BLOCKS_KEPT = 60;
/** Wanted lines that are closer than this are fetched together. */
const NEAR = 100;

export class Lines {
  total = 0;
  problem = "";
  pieces = new Pieces(this);
  /** Whether a line may be drawn over later. */
  redrawn = false;
  /** @type {Map<number, Line[]>} */
  #blocks = new Map();
  #asked = new Set();
  /** The colour codes that hold after a line. @type {WeakMap<Line, string[]>} */
  #carried = new WeakMap();

  /** @param {() => void} changed */
  constructor(execution, signal, changed) {
    this.execution = execution;
    this.signal = signal;
    this.changed = changed;
  }

  at(n) {
    return this.#blocks.get(Math.floor(n / BLOCK))?.[n % BLOCK];
  }

  /** The colour codes that line `n` begins with, as far as the lines at hand tell. */
  coloursBefore(n) {
    const unread = [];
    let line = this.at(n - 1);
    for (; line && !this.#carried.has(line) && unread.length < BLOCK; line = this.at(n - 1 - unread.length)) unread.push(line);
    let codes = (line && this.#carried.get(line)) ?? [];
    for (const one of unread.toReversed()) this.#carried.set(one, (codes = carry(codes, one.line)));
    return codes;
  }

  /** @param {Line[]} lines */
  take(lines) {
    for (const line of lines) {
      const n = line.sequence - 1;
      const place = Math.floor(n / BLOCK);
      let block = this.#blocks.get(place);
      if (!block) this.#blocks.set(place, (block = []));
      block[n % BLOCK] = line;
      if (n >= this.total) this.total = n + 1;
      if (line.partial && line.line.includes("\r")) this.redrawn = true;
    }
    for (const line of lines) this.pieces.add(line.sequence - 1);

    // A map keeps the order of insertion: the first block is the oldest.
    for (const place of this.#blocks.keys()) {
      if (this.#blocks.size <= BLOCKS_KEPT) break;
      this.#blocks.delete(place);
    }
  }

  /** Fetches what is not at hand. @param {number[]} wanted */
  need(wanted) {
    const missing = [...new Set(wanted)].filter((n) => n < this.total && !this.at(n) && !this.#asked.has(n)).toSorted((a, b) => a - b);
    for (let from = 0; from < missing.length;) {
      let to = from;
      while (to + 1 < missing.length && missing[to + 1] - missing[to] < NEAR && missing[to + 1] - missing[from] < BLOCK) to++;
      this.#fetch(missing[from], missing[to] - missing[from] + 1);
      from = to + 1;
    }
  }

  async #fetch(first, limit) {
    const range = Array.from({ length: limit }, (_, n) => first + n);
    for (const n of range) this.#asked.add(n);
    try {
      const answer = await get(`executions/${this.execution}/logs/lines`, { from: first + 1, limit }, this.signal);
      this.take(answer.items);
      this.problem = "";
      // What the server does not have is a gap: its worker lost these lines. What comes after the answer was not read.
      const end = Number(answer.next_cursor ?? Infinity);
      const lost = range.filter((n) => n + 1 < end && !this.at(n));
      this.take(lost.map((n) => ({ timestamp: "", stream: "gap", line: "", sequence: n + 1 })));
    } catch (failure) {
      if (this.signal.aborted) return;
      this.problem = failure.message;
      this.changed();
      await new Promise((resolve) => setTimeout(resolve, 1000));
    } finally {
      for (const n of range) this.#asked.delete(n);
    }
    // Asks again for what is missing while it is in view.
    this.changed();
  }
}
