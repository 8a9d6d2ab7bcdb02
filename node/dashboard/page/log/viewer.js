// The log of one attempt. Lines arrive from the page's stream (`receive`) or are fetched when somebody scrolls to them.
// A row is a line with all of its pieces. The viewer may show only some lines: those of one stream, those with a hit, or those that no
// progress bar has drawn over.

import { attempt, button, count, download, el, get, plural, route, show, span } from "../lib/all.js";
import { draw } from "./ansi.js";
import { bar } from "./bar.js";
import { Find } from "./find.js";
import { Lines } from "./lines.js";
import { lastFrame, redraws } from "./redraws.js";
import { Rows } from "./rows.js";
import { Scroller } from "./scroller.js";

const HEIGHT = 18;
/** A longer line is cut after this many characters, unless it has a hit or the user asks for the rest. */
const MAX_SHOWN_CHARACTERS = 5_000;

export class Viewer {
  taste = { wrap: false, times: "", ...JSON.parse(localStorage.getItem("hodei.log") ?? "{}") };
  /** The shown stream; empty: both. */
  stream = "";
  only = false;
  find = new Find();
  /** The long lines whose rest the user has asked for. @type {Set<number>} */
  expanded = new Set();
  #apart = new Find();
  #hiddenBy = redraws();
  #folds = false;
  #waiting = false;
  #unseen = 0;
  /** The width in pixels of the widest row so far. */
  #width = 0;
  /** Whether the current hit has yet to be scrolled into view sideways. */
  #revealsHit = false;

  /** @param {LogOptions} options */
  constructor({ execution, attempt, signal, marked = null, attempts = null }) {
    this.execution = execution;
    this.attempt = attempt;
    this.signal = signal;
    /** @type {[number, number] | null} */
    this.marked = marked;
    this.lines = new Lines(execution, signal, () => this.#soon());
    this.rows = new Rows(this.lines);
    this.block = el("div.block", {
      onclick: (event) => {
        if (event.target.className === "no") this.mark(Number(event.target.textContent) - 1, event.shiftKey);
      },
    });
    this.spacer = el("div.spacer", this.block);
    this.box = el(
      "div.lines",
      { tabindex: 0, role: "region", "aria-label": "Log", onkeydown: (event) => this.#key(event), vars: { "--line": `${HEIGHT}px` } },
      this.spacer,
    );
    this.nothing = el("div.nothing", { hidden: true });
    this.said = el("span");
    this.more = button("Follow", () => this.toEnd(), { class: "small", hidden: true });
    this.bar = bar(this);
    this.element = el("div.log", this.bar.element, this.nothing, this.box, el("div.foot", attempts, this.said, this.more));
    this.scroller = new Scroller(this.box, this.spacer, this.block, {
      height: HEIGHT,
      row: (n) => lineRow(this, this.line(n)),
      drawn: () => this.#drawn(),
    });
    this.#look();
    const size = new ResizeObserver(() => this.scroller.resized());
    size.observe(this.box);
    signal.addEventListener("abort", () => size.disconnect());
  }

  /** The number of the first piece in a row. */
  line(row) {
    return this.lines.pieces.of(this.rows.entry(row))[0];
  }

  /** @param {Line[]} lines */
  receive(lines) {
    const before = this.lines.total;
    const fresh = lines.filter((line) => line.sequence > before);
    this.lines.take(lines);
    for (const line of fresh) {
      const hidden = this.#hiddenBy(line);
      if (this.stream && line.stream !== this.stream) continue;
      if (this.find.text) this.find.add(line, hidden);
      if (this.stream || this.#folds) this.#apart.add(line, hidden);
      const beginsRow = !hidden.length && this.lines.pieces.of(line.sequence - 1)[0] === line.sequence - 1;
      if (!this.scroller.following && beginsRow) this.#unseen++;
    }
    if (fresh.length && this.find.text) this.bar.update();
    this.nothing.hidden = true;
    this.#soon();
    if (this.marked && before === 0 && this.lines.total) this.toLine(this.marked[0]);
  }

  /** @param {string} unknown why nobody knows how many lines there are */
  explain(why, unknown) {
    this.unknown = unknown;
    this.#foot();
    if (this.lines.total) return;
    this.nothing.hidden = !why;
    show(this.nothing, why);
  }

  begin(at) {
    if (at === this.began) return;
    this.began = at;
    this.scroller.update(() => true);
  }

  say(text) {
    this.ending = text;
    this.#foot();
  }

  toEnd() {
    this.#unseen = 0;
    this.scroller.toEnd();
  }

  /** Shows a line, or the next one if it is not among the chosen. */
  toLine(n) {
    this.#renumber();
    this.scroller.toRow(Math.max(0, Math.min(this.rows.rowOf(n), this.rows.count - 1)));
  }

  /** @param {boolean} further whether to extend the marked lines */
  mark(n, further) {
    const from = further && this.marked ? this.marked[0] : n;
    this.marked = [Math.min(from, n), Math.max(from, n)];
    const [first, last] = this.marked;
    // Another attempt has other lines, so the link names the attempt, too.
    route.note({ attempt: this.attempt, line: first === last ? first + 1 : `${first + 1}-${last + 1}` });
    this.scroller.update(() => true);
  }

  async search(text, regex) {
    if (!(await this.find.search(this, text, regex))) return;
    if (this.only) await this.choose();
    else if (text) this.step(1);
    this.bar.update();
    this.find.mark(this.#texts());
  }

  step(step) {
    const top = this.line(Math.min(this.scroller.first + 30, this.rows.count - 1)) ?? 0;
    const hit = this.find.step(top, step);
    if (hit !== null) {
      this.toLine(hit);
      this.hit = hit;
      this.#revealsHit = true;
      this.scroller.update(() => true);
    }
    this.bar.update();
  }

  /** Goes to the end, unless the reader `stays`. */
  async choose(stays = false) {
    const source = this.only && this.find.text ? this.find : (this.stream || this.#folds) && this.#apart;
    if (source === this.#apart) {
      await source.search(this, null);
      this.find.problem = source.problem;
    }
    const place = this.marked?.[0] ?? this.line((this.scroller.first + this.scroller.last) >> 1);
    this.rows.chosen = source && !source.problem ? source.hits : null;
    this.#renumber();
    if (stays && !this.scroller.following) this.toLine(place);
    else this.scroller.following = true;
    this.scroller.update(() => true);
    this.bar.update();
  }

  /** Of all logs. @param {Partial<Viewer["taste"]>} changed */
  prefer(changed) {
    Object.assign(this.taste, changed);
    localStorage.setItem("hodei.log", JSON.stringify(this.taste));
    this.#look();
    this.scroller.update(() => true);
    this.bar.update();
  }

  download() {
    attempt(async () => {
      // The browser would show an error in place of the page.
      await get(`executions/${this.execution}/logs/lines`, { limit: 1 });
      download(`executions/${this.execution}/logs/download`, { stream: this.stream });
    });
  }

  #look() {
    this.element.classList.toggle("wrap", this.taste.wrap);
    this.scroller.uneven = this.taste.wrap;
    this.block.style.minWidth = "";
    this.#width = 0;
  }

  #renumber() {
    this.rows.update();
    this.scroller.total = this.rows.count;
  }

  #soon() {
    if (this.#waiting) return;
    this.#waiting = true;
    requestAnimationFrame(() => {
      this.#waiting = false;
      if (this.signal.aborted) return;

      // Joining pieces above the view changes the numbers of all rows in it.
      const top = this.scroller.topRow;
      const topEntry = top < this.rows.count ? this.rows.entry(top) : null;
      this.#renumber();
      const isOld = (row, n) => row.waits || row.line !== this.line(n) || row.pieces !== this.lines.pieces.of(row.line).length;
      this.scroller.update(isOld, topEntry === null ? 0 : this.rows.rowOf(topEntry) - top);

      if (this.#folds || !this.lines.redrawn) return;
      this.#folds = true;
      this.choose(true);
    });
  }

  #drawn() {
    const rows = [...this.block.children];
    this.lines.need(rows.flatMap((row) => this.lines.pieces.missing(row.line)));

    // The width never shrinks, so that the horizontal scroll bar does not jump.
    if (!this.taste.wrap && this.block.offsetWidth > Math.max(this.#width, this.box.clientWidth)) {
      this.#width = this.block.offsetWidth;
      this.block.style.minWidth = `max(100%, ${this.#width}px)`;
    }

    if (this.find.text) this.find.mark(this.#texts());
    if (this.#revealsHit) this.#revealHit();
    if (this.scroller.following) this.#unseen = 0;
    this.#foot();
  }

  /** Scrolls sideways to the current hit, once its line is loaded. A hit near the line's beginning leaves that beginning in view. */
  #revealHit() {
    const row = this.block.querySelector(".hit");
    if (!row || this.lines.pieces.missing(row.line).length) return;
    this.#revealsHit = false;

    const hit = this.find.firstIn(row.querySelector(".text"))?.getBoundingClientRect();
    if (!hit) return;
    const { left } = row.getBoundingClientRect();
    this.box.scrollLeft = hit.right - left <= this.box.clientWidth ? 0 : hit.left - left - this.box.clientWidth / 3;
  }

  #texts() {
    return [...this.block.querySelectorAll(".text")];
  }

  #foot() {
    const { total, problem } = this.lines;
    const isFiltered = this.stream || (this.only && this.find.text);
    const all = total - this.lines.pieces.continuations;
    const shown = isFiltered ? `${count(this.rows.count)} of ${plural(all, "line")}` : plural(this.rows.count, "line");
    const text = [(total || !this.unknown) && shown, this.unknown || problem, this.ending].filter(Boolean).join(" · ");
    if (this.said.textContent !== text) this.said.textContent = text;
    this.more.hidden = this.scroller.following || !this.rows.count;
    const word = this.#unseen ? `${plural(this.#unseen, "new line")} ↓` : "To the end ↓";
    if (this.more.textContent !== word) this.more.textContent = word;
  }

  #key(event) {
    const page = this.scroller.page * HEIGHT;
    const moves = { PageDown: page, PageUp: -page };
    if (event.key === "End") this.toEnd();
    else if (event.key === "Home") this.scroller.toRow(0, 0);
    else if (moves[event.key]) this.box.scrollTop += moves[event.key];
    else return;
    event.preventDefault();
  }
}

/** The row of the line that begins with entry `n`. The row `waits` if a piece is not loaded yet. @param {Viewer} viewer */
function lineRow(viewer, n) {
  const numbers = viewer.lines.pieces.of(n);
  const pieces = numbers.map((piece) => viewer.lines.at(piece));
  const [first] = pieces;
  const waits = pieces.includes(undefined);

  const [from, to] = viewer.marked ?? [-1, -1];
  const isMarked = numbers.some((piece) => piece >= from && piece <= to);
  const classes = ["line", first?.stream, isMarked && "marked", numbers.includes(viewer.hit) && "hit"].filter(Boolean).join(" ");

  const row = el(
    "div",
    { class: classes },
    el("span.no", n + 1),
    viewer.taste.times && el("span.at", first ? time(viewer, first.timestamp) : ""),
    first?.stream === "stderr" && el("span.kind", { title: "stderr" }, "!"),
    el("span.text", waits ? "" : text(viewer, n, pieces)),
  );
  return Object.assign(row, { line: n, pieces: numbers.length, waits });
}

/** @param {Viewer} viewer @param {any[]} pieces */
function text(viewer, n, pieces) {
  if (pieces[0].stream === "gap") return "Lines are missing here: their worker lost them.";

  const written = pieces.map(({ line }) => line).join("");
  const whole = written.length > MAX_SHOWN_CHARACTERS ? lastFrame(written) : written;
  const colours = viewer.lines.coloursBefore(n);
  if (whole.length <= MAX_SHOWN_CHARACTERS || viewer.expanded.has(n) || viewer.find.matches(whole)) return draw(whole, colours);

  const expand = () => {
    viewer.expanded.add(n);
    viewer.scroller.update((row) => row.line === n);
  };
  const rest = plural(whole.length - MAX_SHOWN_CHARACTERS, "more character");
  return [draw(whole.slice(0, MAX_SHOWN_CHARACTERS), colours), button(rest, expand, { class: "small" })];
}

function time(viewer, at) {
  if (!at) return "";
  if (viewer.taste.times === "clock") return new Date(at).toLocaleTimeString("en-GB") + at.slice(19, 23).replace("Z", "");
  return viewer.began ? `+${span(Math.max(0, Date.parse(at) - Date.parse(viewer.began)))}` : "";
}
