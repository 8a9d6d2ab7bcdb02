// Turns the HTTP and HTTPS URLs in a line of a log into links. A link's target is always the text that it shows.

import { el } from "../lib/all.js";

const URL_PATTERN = /\bhttps?:\/\/[\p{L}\p{N}_\-.~:/?#[\]@!$&()*+,;=%]+/giu;
const MAX_URL_LENGTH = 4000;
const OPENING_BRACKETS = { ")": "(", "]": "[" };

/** A part of a line in one style. @typedef {{ text: string, wrap: (text: string) => Node | string }} Run */

/** Draws the runs of a line. A URL may span several runs, as when a server prints its port in bold. @param {Run[]} runs */
export function withLinks(runs) {
  const line = runs.map(({ text }) => text).join("");
  if (!line.includes("://")) return runs.map(({ text, wrap }) => wrap(text));

  // `take` draws the line from left to right, up to an offset.
  let [index, runStart, offset] = [0, 0, 0];
  const take = (/** @type {number} */ end) => {
    const nodes = [];
    while (offset < end) {
      const runEnd = runStart + runs[index].text.length;
      const next = Math.min(end, runEnd);
      nodes.push(runs[index].wrap(line.slice(offset, next)));
      offset = next;
      if (offset === runEnd) [index, runStart] = [index + 1, runEnd];
    }
    return nodes;
  };

  const nodes = [];
  for (const match of line.matchAll(URL_PATTERN)) {
    const href = match[0].length <= MAX_URL_LENGTH ? withoutPunctuation(match[0]) : "";
    if (!URL.canParse(href)) continue;

    nodes.push(...take(match.index));
    nodes.push(el("a.url", { href, target: "_blank", rel: "noopener noreferrer" }, take(match.index + href.length)));
  }
  return [...nodes, ...take(line.length)];
}

/** Removes the punctuation of the sentence around a URL. A bracket that the URL has opened belongs to it. @param {string} url */
function withoutPunctuation(url) {
  const occurrences = (character) => url.split(character).length;
  for (;;) {
    const last = url.slice(-1);
    const isUnmatched = last in OPENING_BRACKETS && occurrences(last) > occurrences(OPENING_BRACKETS[last]);
    if (!isUnmatched && !/[.,;:!?*]/.test(last)) return url;
    url = url.slice(0, -1);
  }
}
