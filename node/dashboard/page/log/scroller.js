// Shows a window of a list that may have millions of rows, with the browser's own scroll bar:
//
//   box (scrolls) ─ spacer ─ block ─ rows `first` to `last`
//
// If all rows are equally high and the spacer stays below the limit of browsers, row n begins at n × height. Otherwise
// the spacer is lower than the list: a short scroll moves the rows as usual, a long one jumps to the same share of the
// list, and then the bar is set to where the rows are.

/** Firefox allows 17.9 million pixels. */
const HIGHEST = 10_000_000;
/** Rows beyond the edges of the box. */
const BEYOND = 15;
const REST = 150;
/** So many uneven rows are all drawn. */
const ALL = 300;

export class Scroller {
  total = 0;
  first = 0;
  last = 0;
  /** Whether rows may be higher than one line. */
  uneven = false;
  /** Whether the end stays in view when rows are added. */
  following = true;
  /** @type {Map<number, HTMLElement>} */
  rows = new Map();
  #top = 0;
  #blockTop = 0;
  #timer = 0;
  /** What to draw when the box is shown. @type {any} */
  #later = null;
  /** The height of the box. Reading it from the box would cost a layout. */
  #view = 0;
  #last = { row: 0, offset: 0 };

  constructor(box, spacer, block, { height, row, drawn }) {
    this.box = box;
    this.spacer = spacer;
    this.block = block;
    this.height = height;
    this.row = row;
    this.drawn = drawn;
    box.addEventListener("scroll", () => this.#scrolled(), { passive: true });
  }

  get #exact() {
    return !this.uneven && this.total * this.height <= HIGHEST;
  }

  get page() {
    return Math.max(1, Math.floor(this.#view / this.height));
  }

  /** If rows are uneven, any height that has room for the block will do. */
  #space() {
    const even = this.total * this.height;
    if (!this.uneven) return Math.max(this.#view, Math.min(HIGHEST, even));
    const high = this.block.offsetHeight;
    return this.total <= ALL ? Math.max(this.#view, high) : Math.min(HIGHEST, Math.max(even * 2, high * 4));
  }

  /** A box that was hidden has lost its scroll position. */
  resized() {
    this.#view = this.box.clientHeight;
    if (!this.#view) this.#later ??= { ...this.#last, settle: true };
    else if (this.following) this.toEnd();
    else if (this.#later) this.#draw(this.#later);
    else this.update();
  }

  /** The row at the upper edge. */
  get topRow() {
    return Math.max(0, this.#anchor().row);
  }

  /**
   * Draws again, also those rows that are `old`.
   * @param {(row: any, n: number) => boolean} [old]
   * @param {number} [shift] how far the number of the row at the upper edge has changed
   */
  update(old = () => false, shift = 0) {
    if (!this.#view) return;

    // The browser tells of a scroll only before the next frame.
    this.#scrolled();
    const anchor = this.#anchor();
    anchor.row += shift;

    for (const [n, row] of this.rows) {
      if (!old(row, n)) continue;
      row.remove();
      this.rows.delete(n);
    }
    if (this.following) this.toEnd();
    else this.#draw(anchor);
  }

  toEnd() {
    this.following = true;
    this.#draw({ row: Math.max(0, this.total - 1), offset: this.height - this.#view, end: true });
  }

  /** Shows this row, with `share` of the box above it. */
  toRow(n, share = 0.4) {
    this.following = false;
    this.#draw({ row: n, offset: -Math.floor(this.#view * share), settle: true });
  }

  /** The row at the upper edge and how many pixels of it are above the edge. */
  #anchor() {
    const into = this.box.scrollTop - this.#blockTop;
    if (!this.uneven || !this.rows.size) {
      const row = this.first + Math.floor(into / this.height);
      return { row, offset: into - (row - this.first) * this.height };
    }
    for (let n = this.first; n < this.last; n++) {
      const row = this.rows.get(n);
      if (row && row.offsetTop + row.offsetHeight > into) return { row: n, offset: into - row.offsetTop };
    }
    return { row: this.last, offset: 0 };
  }

  #scrolled() {
    const top = this.box.scrollTop;
    const moved = Math.abs(top - this.#top);
    if (moved < 1 || !this.#view) return;
    const longest = Math.max(1, this.#space() - this.#view);
    this.following = false;
    if (this.#exact || moved <= this.#view * 3) this.#draw(this.#anchor());
    else if (top > longest - 2) this.toEnd();
    else this.#draw({ row: Math.floor((top / longest) * Math.max(0, this.total - this.page)), offset: 0 });
    this.following = this.last === this.total && this.#atEnd();
    clearTimeout(this.#timer);
    if (!this.#exact) this.#timer = setTimeout(() => this.#settle(), REST);
  }

  #settle() {
    if (this.#view && Math.abs(this.box.scrollTop - this.#top) < 1) this.#draw({ ...this.#anchor(), settle: true, end: this.following });
  }

  #atEnd() {
    return this.#top + this.#view >= this.#blockTop + this.block.offsetHeight - this.height / 2;
  }

  /**
   * Draws the rows around `row`, of which `offset` pixels are above the upper edge. With `end`, the last row stands at the
   * lower edge; with `settle`, the bar moves to the place of the row.
   */
  #draw({ row, offset, end = false, settle = end }) {
    const { box, block, height, total } = this;
    const view = this.#view;
    this.#later = view ? null : { row, offset, end, settle };
    if (!view) return;
    const seen = Math.ceil(view / height) + 1;
    const upper = Math.min(Math.max(0, row + Math.floor(Math.min(0, offset) / height)), Math.max(0, total - seen));
    const all = this.uneven && total <= ALL;
    this.#fill(all ? 0 : Math.max(0, upper - BEYOND), all ? total : Math.min(total, upper + seen + BEYOND));
    const space = this.#space();
    this.spacer.style.height = `${space}px`;

    const high = this.uneven ? block.offsetHeight : (this.last - this.first) * height;
    const above = (this.uneven ? (this.rows.get(row)?.offsetTop ?? 0) : (row - this.first) * height) + offset;
    const bar = settle ? (row / Math.max(1, total - this.page)) * (space - view) : box.scrollTop;
    // At both ends of the list, the rows and the bar must meet.
    if (this.#exact) this.#blockTop = this.first * height;
    else if (this.first === 0) this.#blockTop = 0;
    else if (this.last === total) this.#blockTop = space - high;
    else this.#blockTop = Math.min(Math.max(1, bar - above), space - high - 1);
    block.style.transform = `translateY(${this.#blockTop}px)`;
    const top = Math.max(0, Math.min(end ? this.#blockTop + high - view : this.#blockTop + above, space - view));
    if (Math.abs(box.scrollTop - top) >= 1) box.scrollTop = top;
    this.#top = box.scrollTop;
    this.#last = this.#anchor();
    this.drawn();
  }

  #fill(first, last) {
    for (const [n, row] of this.rows) {
      if (n >= first && n < last) continue;
      row.remove();
      this.rows.delete(n);
    }
    let after = null;
    for (let n = last - 1; n >= first; n--) {
      let row = /** @type {any} */ (this.rows.get(n));
      if (!row) {
        row = this.row(n);
        this.rows.set(n, row);
        this.block.insertBefore(row, after);
      }
      after = row;
    }
    this.first = first;
    this.last = last;
  }
}
