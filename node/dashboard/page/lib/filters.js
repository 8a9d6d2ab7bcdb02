// The filters and pages of a list. Each is a parameter of the address.

import { el } from "./dom.js";
import { anchor, choice, field, select } from "./parts.js";
import { changed, open, parameter } from "./route.js";
import { now } from "./time.js";

const SINCE = [
  ["", "Any time"],
  ["1", "Last hour"],
  ["24", "Last day"],
  ["168", "Last week"],
];

export const setFilter = (name, value) => open(changed({ [name]: value }));

export const filters = (...children) => el("div.filters", children);

export const filterChoice = (label, name, options, usual = "") =>
  choice(label, options, parameter(name) || usual, (value) => setFilter(name, value));

export const filterField = (name, props = {}, label = name) => {
  // A field also tells of a change when another page replaces it.
  const here = location.hash;
  const typed = (event) => location.hash === here && setFilter(name, event.target.value.trim());
  // The cross in the field only tells of a search.
  return field(label, el("input", { ...props, class: null, type: "search", value: parameter(name), onchange: typed, onsearch: typed }), {
    class: props.class,
  });
};

export const sinceField = (label) =>
  field(label, select(SINCE, parameter("hours"), { onchange: (event) => setFilter("hours", event.target.value) }));

export const hoursAgo = (hours) => (hours ? new Date(now() - hours * 3600e3).toISOString() : null);

export const pager = (next, first = "Newest", more = "Older") =>
  (parameter("cursor") || next) &&
  el(
    "nav.pages",
    { "aria-label": "Pages of the list" },
    parameter("cursor") && anchor(changed({}), first),
    next && anchor(changed({ cursor: next }), more),
  );
