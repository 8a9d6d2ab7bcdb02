// Joins the pieces of a line. An agent sends what a job has written so far after half a second, and cuts a line after 64 KiB. Each piece
// is an entry of the log, with a number of its own:
//
//   7 stdout "test_login "   8 stderr "warning\n"   9 stdout "passed\n"   →   the rows [7, 9] and [8]
//
// The server has no index of whole lines, so the page joins the pieces that it has loaded.

import { isContinuation } from "./redraws.js";

/** If the other stream has more entries than this between two pieces, the later piece begins a row. */
const MAX_DISTANCE = 100;
/** These bounds keep a log without line breaks from becoming one row, which would have to be loaded completely. */
const MAX_ROW_ENTRIES = 5_000;
const MAX_ROW_CHARACTERS = 1 << 20;

/** @typedef {{ numbers: number[], characters: number }} Row */

export class Pieces {
  /** The rows that have several pieces. @type {Set<Row>} */
  rows = new Set();
  /** @type {Map<number, Row>} */
  #rowOf = new Map();

  /** @param {{ total: number, at: (n: number) => Line | undefined }} lines */
  constructor(lines) {
    this.lines = lines;
  }

  /** The numbers of all pieces in the row of entry `n`, in ascending order. */
  of(n) {
    return this.#rowOf.get(n)?.numbers ?? [n];
  }

  /** The number of pieces that continue a row. */
  get continuations() {
    return this.#rowOf.size - this.rows.size;
  }

  /** Joins a loaded entry with its loaded neighbours. */
  add(n) {
    this.#join(this.#neighbour(n, -1), n);
    if (this.lines.at(n)?.partial) this.#join(n, this.#neighbour(n, 1));
  }

  /** The entries to load before the row of entry `n` is known to be complete. */
  missing(n) {
    const numbers = this.of(n);
    const missing = numbers.filter((piece) => !this.lines.at(piece));
    if (missing.length) return missing;

    const last = numbers[numbers.length - 1];
    return [...this.#unloaded(numbers[0], -1), ...(this.lines.at(last)?.partial ? this.#unloaded(last, 1) : [])];
  }

  /** The entries in a `direction` that may continue the line of entry `n`, if the nearest candidate is not loaded. */
  #unloaded(n, direction) {
    const nearest = this.#neighbour(n, direction);
    if (nearest === null || this.lines.at(nearest)) return [];

    return Array.from({ length: MAX_DISTANCE }, (_, step) => n + direction * (step + 1)).filter((other) => other >= 0);
  }

  /** The nearest entry in a `direction` that has the stream of entry `n`, is a gap, or is not loaded. Null if there is none. */
  #neighbour(n, direction) {
    const stream = this.lines.at(n)?.stream;
    for (let other = n + direction; other >= 0 && other < this.lines.total && Math.abs(other - n) <= MAX_DISTANCE; other += direction) {
      const line = this.lines.at(other);
      if (!line || line.stream === stream || line.stream === "gap") return other;
    }
    return null;
  }

  #join(earlier, later) {
    if (earlier === null || later === null) return;
    const [first, second] = [this.lines.at(earlier), this.lines.at(later)];
    if (!first || !second || first.stream !== second.stream || !isContinuation(first, second)) return;

    const row = this.#rowOf.get(earlier) ?? { numbers: [earlier], characters: first.line.length };
    const rest = this.#rowOf.get(later) ?? { numbers: [later], characters: second.line.length };
    const entries = rest.numbers[rest.numbers.length - 1] - row.numbers[0];
    if (row === rest || entries > MAX_ROW_ENTRIES || row.characters + rest.characters > MAX_ROW_CHARACTERS) return;

    row.numbers.push(...rest.numbers);
    row.characters += rest.characters;
    for (const n of [earlier, ...rest.numbers]) this.#rowOf.set(n, row);
    this.rows.delete(rest);
    this.rows.add(row);
  }
}
