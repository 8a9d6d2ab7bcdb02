// The log of one attempt. Lines arrive from the page's stream (`receive`) or are fetched when somebody scrolls to them.
// A row is a line, unless only some lines are shown: those of one stream, those with a hit, or those that no progress bar has drawn over.

import { attempt, button, count, download, el, get, plural, route, show, span } from "../lib/all.js";
import { draw } from "./ansi.js";
import { bar } from "./bar.js";
import { Find } from "./find.js";
import { Lines } from "./lines.js";
import { lastFrame, redraws } from "./redraws.js";
import { Scroller } from "./scroller.js";

const HEIGHT = 18;
/** A line can be 64 KiB long. More than this is shown only when asked for. */
const LONGEST = 5_000;

export class Viewer {
  taste = { wrap: false, times: "", ...JSON.parse(localStorage.getItem("hodei.log") ?? "{}") };
  /** The shown stream; empty: both. */
  stream = "";
  only = false;
  find = new Find();
  /** The lines that are shown, if not all. @type {number[] | null} */
  chosen = null;
  #apart = new Find();
  #hiddenBy = redraws();
  #folds = false;
  #waiting = false;
  #unseen = 0;

  /** @param {LogOptions} options */
  constructor({ execution, attempt, signal, marked = null, attempts = null }) {
    this.execution = execution;
    this.attempt = attempt;
    this.signal = signal;
    /** @type {[number, number] | null} */
    this.marked = marked;
    this.lines = new Lines(execution, signal, () => this.#soon());
    this.block = el("div.block", { onclick: (event) => {
      if (event.target.className === "no") this.mark(Number(event.target.textContent) - 1, event.shiftKey);
    } });
    this.spacer = el("div.spacer", this.block);
    this.box = el("div.lines", { tabindex: 0, role: "region", "aria-label": "Log", onkeydown: (event) => this.#key(event), vars: { "--line": `${HEIGHT}px` } }, this.spacer);
    this.nothing = el("div.nothing", { hidden: true });
    this.said = el("span");
    this.more = button("Follow", () => this.toEnd(), { class: "small", hidden: true });
    this.bar = bar(this);
    this.element = el("div.log", this.bar.element, this.nothing, this.box, el("div.foot", attempts, this.said, this.more));
    this.scroller = new Scroller(this.box, this.spacer, this.block, {
      height: HEIGHT, row: (n) => lineRow(this, this.line(n), this.lines.at(this.line(n - 1))), drawn: () => this.#drawn(),
    });
    this.#look();
    const size = new ResizeObserver(() => this.scroller.resized());
    size.observe(this.box);
    signal.addEventListener("abort", () => size.disconnect());
  }

  line(row) {
    return this.chosen ? this.chosen[row] : row;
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
      if (!this.scroller.following && !hidden.length) this.#unseen++;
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
    const row = this.chosen ? this.chosen.findLastIndex((line) => line < n) + 1 : n;
    this.scroller.total = this.#rows();
    this.scroller.toRow(Math.min(Math.max(0, row), Math.max(0, this.scroller.total - 1)));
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
    const top = this.line(Math.min(this.scroller.first + 30, this.#rows() - 1)) ?? 0;
    const hit = this.find.step(top, step);
    if (hit !== null) {
      this.toLine(hit);
      this.hit = hit;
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
    this.chosen = source && !source.problem ? source.hits : null;
    this.scroller.total = this.#rows();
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
  }

  #rows() {
    return this.chosen ? this.chosen.length : this.lines.total;
  }

  #soon() {
    if (this.#waiting) return;
    this.#waiting = true;
    requestAnimationFrame(() => {
      this.#waiting = false;
      if (this.signal.aborted) return;
      this.scroller.total = this.#rows();
      this.scroller.update((row, n) => row.waits || row.line !== this.line(n));
      if (this.#folds || !this.lines.redrawn) return;
      this.#folds = true;
      this.choose(true);
    });
  }

  #drawn() {
    this.lines.need([...this.block.children].filter((row) => row.waits).map((row) => row.line));
    // Long lines are not wrapped: the width stays, so that the bar below does not jump.
    if (!this.taste.wrap) this.block.style.minWidth = `calc(${Math.min(this.lines.widest, 8000)}ch + var(--gutter))`;
    if (this.find.text) this.find.mark(this.#texts());
    if (this.scroller.following) this.#unseen = 0;
    this.#foot();
  }

  #texts() {
    return [...this.block.querySelectorAll(".text")];
  }

  #foot() {
    const { total, problem } = this.lines;
    const shown = this.stream || this.only && this.find.text ? `${count(this.#rows())} of ${plural(total, "line")}` : plural(this.#rows(), "line");
    const text = [(total || !this.unknown) && shown, this.unknown || problem, this.ending].filter(Boolean).join(" · ");
    if (this.said.textContent !== text) this.said.textContent = text;
    this.more.hidden = this.scroller.following || !this.#rows();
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

/** The row `waits` if the line is not at hand yet. */
function lineRow(/** @type {Viewer} */ viewer, n, above) {
  const line = viewer.lines.at(n);
  const marked = viewer.marked && n >= viewer.marked[0] && n <= viewer.marked[1];
  const goes = above?.partial && above.stream === line?.stream;
  const classes = ["line", line?.stream, marked && "marked", viewer.hit === n && "hit"].filter(Boolean).join(" ");
  const row = el("div", { class: classes },
    el("span.no", n + 1),
    viewer.taste.times && el("span.at", line ? time(viewer, line.timestamp) : ""),
    line?.stream === "stderr" ? el("span.kind", { title: "standard error" }, "!") : goes && el("span.kind", { title: "goes on" }, "↪"),
    el("span.text", line ? text(line, viewer.lines.coloursBefore(n)) : ""));
  return Object.assign(row, { line: n, waits: !line });
}

function text(line, colours) {
  if (line.stream === "gap") return "Lines are missing here: their worker lost them.";
  const whole = line.line.length > LONGEST ? lastFrame(line.line) : line.line;
  if (whole.length <= LONGEST) return draw(whole, colours);
  return [draw(whole.slice(0, LONGEST), colours), button(`${whole.length - LONGEST} more characters`, (event) => {
    event.currentTarget.parentElement.replaceChildren(...draw(whole, colours));
  }, { class: "small" })];
}

function time(viewer, at) {
  if (!at) return "";
  if (viewer.taste.times === "clock") return new Date(at).toLocaleTimeString("en-GB") + at.slice(19, 23).replace("Z", "");
  return viewer.began ? `+${span(Math.max(0, Date.parse(at) - Date.parse(viewer.began)))}` : "";
}
