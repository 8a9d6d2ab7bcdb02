// Numbers the rows of the viewer. They show all entries of a log or the `chosen` ones, and the pieces of a line share one row.
// A log may have millions of entries, so only the entries without a row of their own are stored.

/** The first index below `length` at which `isReached` holds, or `length`. It must hold for all later indexes, too. */
function bisect(length, isReached) {
  let [low, high] = [0, length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (isReached(middle)) high = middle;
    else low = middle + 1;
  }
  return low;
}

export class Rows {
  /** The entries that are shown, if not all, in ascending order. Call `update` after a change. @type {number[] | null} */
  chosen = null;
  /** The indexes of the shown entries that continue an earlier row, in ascending order. @type {number[]} */
  #skipped = [];

  /** @param {import("./lines.js").Lines} lines */
  constructor(lines) {
    this.lines = lines;
  }

  get count() {
    return Math.max(0, (this.chosen?.length ?? this.lines.total) - this.#skipped.length);
  }

  /** Takes up the pieces that were joined since the last call. */
  update() {
    const isShown = (n) => !this.chosen || this.chosen[this.#index(n)] === n;
    const continuations = [...this.lines.pieces.rows].flatMap(({ numbers }) => numbers.filter(isShown).slice(1));
    this.#skipped = continuations.map((n) => this.#index(n)).toSorted((a, b) => a - b);
  }

  /** The first shown entry of a row. */
  entry(row) {
    const index = row + bisect(this.#skipped.length, (count) => this.#skipped[count] - count > row);
    return this.chosen ? this.chosen[index] : index;
  }

  /** The row that has entry `n`, or the next row if the entry is not shown. */
  rowOf(n) {
    const index = this.#index(this.lines.pieces.of(n)[0]);
    return index - bisect(this.#skipped.length, (count) => this.#skipped[count] >= index);
  }

  /** The number of shown entries before entry `n`. */
  #index(n) {
    const { chosen } = this;
    return chosen ? bisect(chosen.length, (index) => chosen[index] >= n) : n;
  }
}
