// Checks the dashboard's files. Needs no browser and no cluster: node --test node/dashboard/page-tests/sources.test.js

import assert from "node:assert/strict";
import { readFileSync, readdirSync, statSync } from "node:fs";
import { test } from "node:test";
import { gzipSync } from "node:zlib";

// The bound is on the compressed size without comments, so that line breaks, indentation, clear names and explanations cost almost nothing.
const MAX_COMPRESSED_BYTES = 160_000;
const MAX_LINE_LENGTH = 140;

const ROOT = new URL("../page/", import.meta.url);
const FILES = readdirSync(ROOT, { recursive: true }).filter((name) => statSync(new URL(name, ROOT)).isFile());
const SOURCES = FILES.filter((name) => /\.(js|css|html|svg)$/.test(name));

const read = (name) => readFileSync(new URL(name, ROOT));

/** Removes the comments that begin a line. A comment behind code is rare, and counts as code. */
const withoutComments = (text) => text.replace(/^ *(\/\/.*|\/\*[^]*?\*\/)\n?/gm, "");

test("the dashboard has at most 160 KB if each file is compressed, without comments", (context) => {
  const code = (name) => (/\.(js|css)$/.test(name) ? withoutComments(read(name).toString()) : read(name));
  const size = FILES.reduce((sum, name) => sum + gzipSync(code(name)).length, 0);
  context.diagnostic(`the dashboard has ${(size / 1000).toFixed(1)} KB with gzip`);
  assert.ok(size <= MAX_COMPRESSED_BYTES, `${size} bytes`);
});

test("lines have a normal length, also the comments and strings that the formatter does not wrap", () => {
  const tooLong = [];
  for (const name of SOURCES) {
    const lines = read(name).toString().split("\n");
    for (const [index, line] of lines.entries()) {
      if (line.length > MAX_LINE_LENGTH) tooLong.push(`${name}:${index + 1}`);
    }
  }
  assert.ok(tooLong.length === 0, `wrap these lines at ${MAX_LINE_LENGTH} characters: ${tooLong.join(", ")}`);
});

test("no file loads anything from elsewhere, or makes markup of text", () => {
  for (const name of SOURCES) {
    const text = read(name).toString();
    assert.ok(!/https?:\/\/(?!www\.w3\.org\/2000\/svg)/.test(text), `${name} names another address`);
    assert.ok(!/innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(/.test(text), `${name} makes markup of text`);
  }
});

test("the files that index.html names exist", () => {
  const index = read("index.html").toString();
  for (const [, name] of index.matchAll(/(?:href|src)="([\w/.-]+)"/g)) read(name);
});
