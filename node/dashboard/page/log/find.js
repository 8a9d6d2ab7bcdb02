// Finds text in a log. The server searches the whole log; the page marks the hits in what it shows.

import { get } from "../lib/all.js";

export class Find {
  text = "";
  regex = false;
  /** Lines with a hit, ascending, from 0. @type {number[]} */
  hits = [];
  /** The place in `hits` that is looked at; -1 before the first. */
  at = -1;
  problem = "";
  #pattern = /** @type {any} */ (null);
  #newest = 0;
  /** Hits in lines that were written since the search began. @type {number[]} */
  #fresh = [];
  #hidden = new Set();

  /** If the text is null, it finds all lines that show. Returns false if a newer search has begun. */
  async search({ execution, stream, signal }, text, regex = false) {
    const mine = ++this.#newest;
    this.text = text;
    this.regex = regex;
    this.problem = "";
    this.#pattern = pattern(text, regex);
    this.#fresh = [];
    /** @type {number[]} */
    const hits = [];
    try {
      for (let from = text === "" ? null : 1; from;) {
        const answer = await get(`executions/${execution}/logs/numbers`, { q: text, regex, visible: !text, stream, from }, signal);
        if (mine !== this.#newest) return false;
        for (const sequence of answer.items) hits.push(sequence - 1);
        from = answer.next_from ?? null;
      }
    } catch (failure) {
      if (signal.aborted || mine !== this.#newest) return false;
      this.problem = failure.issue ?? failure.message;
    }
    const last = hits.at(-1) ?? -1;
    this.hits = [...hits, ...this.#fresh.filter((n) => n > last)].filter((n) => !this.#hidden.has(n));
    this.at = -1;
    return true;
  }

  add({ sequence, line }, hidden) {
    if (!this.text || [line, line.replace(/\x1b\[[\d;:]*[mK]|\r$/g, "")].some((text) => this.#pattern?.test(text))) {
      this.#fresh.push(sequence - 1);
      if (sequence - 1 > (this.hits.at(-1) ?? -1)) this.hits.push(sequence - 1);
    }
    for (const piece of hidden) {
      this.#hidden.add(piece.sequence - 1);
      const at = this.hits.lastIndexOf(piece.sequence - 1);
      if (at >= 0) this.hits.splice(at, 1);
    }
  }

  step(line, step) {
    const count = this.hits.length;
    if (!count) return null;
    const before = this.hits.filter((hit) => hit < line).length;
    const from = this.at >= 0 ? this.at : step > 0 ? before - 1 : before;
    this.at = (from + step + count) % count;
    return this.hits[this.at];
  }

  /** Whether a line has a hit. */
  matches(text) {
    return Boolean(this.text && this.#pattern?.test(text));
  }

  /** The range of the first hit in an element, if it has one. @param {HTMLElement} element */
  firstIn(element) {
    return this.text && this.#pattern ? found(element, this.#pattern).next().value : undefined;
  }

  /** Marks hits. @param {Iterable<HTMLElement>} elements */
  mark(elements) {
    if (!("highlights" in CSS)) return;
    const ranges = [];
    if (this.text && this.#pattern) for (const element of elements) ranges.push(...found(element, this.#pattern));
    CSS.highlights.set("found", new Highlight(...ranges));
  }
}

function pattern(text, regex) {
  if (!text) return null;
  // The server writes "in any case" as (?i) at the beginning.
  const any = regex && text.startsWith("(?i)");
  const source = regex ? text.slice(any ? 4 : 0) : text.replace(/[.*+?^${}()|[\]\\]/g, "\\$&");
  try {
    return new RegExp(source, any ? "iu" : "u");
  } catch {
    // The server knows expressions that the browser does not.
    return null;
  }
}

function* found(element, pattern) {
  const text = element.textContent ?? "";
  for (const match of text.matchAll(new RegExp(pattern, `${pattern.flags}g`))) {
    if (!match[0]) continue;
    const range = new Range();
    range.setStart(...place(element, match.index));
    range.setEnd(...place(element, match.index + match[0].length));
    yield range;
  }
}

/** @returns {[Node, number]} */
function place(element, offset) {
  const nodes = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
  let node = nodes.nextNode();
  for (let rest = offset; node; node = nodes.nextNode()) {
    const length = /** @type {Text} */ (node).length;
    if (rest <= length) return [node, rest];
    rest -= length;
  }
  return [element, element.childNodes.length];
}
