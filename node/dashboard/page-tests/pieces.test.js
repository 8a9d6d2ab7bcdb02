// The rows of a log whose lines arrive in pieces. Needs no browser and no cluster.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Pieces } from "../page/log/pieces.js";
import { Rows } from "../page/log/rows.js";

/** A log of these entries, of which none is loaded yet. */
function logOf(entries) {
  const loaded = new Set();
  const lines = { total: entries.length, at: (n) => (loaded.has(n) ? entries[n] : undefined) };
  lines.pieces = new Pieces(lines);
  const load = (n) => {
    loaded.add(n);
    lines.pieces.add(n);
  };
  return { pieces: lines.pieces, rows: new Rows(lines), load };
}

/** Loads what a row lacks, as the viewer does for the rows in view. */
function complete({ pieces, load }, n) {
  for (let missing = pieces.missing(n); missing.length; missing = pieces.missing(n)) missing.forEach(load);
}

/** The numbers of the pieces of each line, in the order in which the lines begin. */
function wholeLines(entries) {
  const lines = [];
  const open = {};
  for (const [n, { stream, partial }] of entries.entries()) {
    if (!open[stream]) lines.push((open[stream] = []));
    open[stream].push(n);
    if (!partial) open[stream] = null;
  }
  return lines;
}

test("each line is one row, in whichever order its pieces are loaded", () => {
  for (let seed = 1; seed <= 50; seed++) {
    let state = seed;
    const random = () => (state = (state * 48_271) % 0x7fff_ffff) / 0x7fff_ffff;
    const entry = () => ({ line: "x", stream: random() < 0.3 ? "stderr" : "stdout", partial: random() < 0.4 });
    const entries = Array.from({ length: 500 }, entry);
    const log = logOf(entries);
    const { pieces, rows } = log;
    const lines = wholeLines(entries);

    const hits = [...entries.keys()].filter(() => random() < 0.1);
    for (const hit of hits.toReversed()) {
      complete(log, hit);
      assert.deepEqual(
        pieces.of(hit),
        lines.find((line) => line.includes(hit)),
        `seed ${seed}`,
      );
    }

    rows.chosen = hits;
    rows.update();
    assert.equal(rows.count, lines.filter((line) => line.some((n) => hits.includes(n))).length, `seed ${seed}`);

    for (const n of entries.keys()) log.load(n);
    rows.chosen = null;
    rows.update();
    assert.deepEqual(
      Array.from({ length: rows.count }, (_, row) => pieces.of(rows.entry(row))),
      lines,
      `seed ${seed}`,
    );
    for (const [row, line] of lines.entries()) assert.equal(rows.rowOf(line.at(-1)), row, `seed ${seed}`);
  }
});

test("a log without line breaks is not loaded completely", () => {
  const log = logOf(Array.from({ length: 100_000 }, () => ({ line: "x".repeat(1000), stream: "stdout", partial: true })));
  complete(log, 50_000);
  assert.ok(log.pieces.of(50_000).length < 2000);
});
