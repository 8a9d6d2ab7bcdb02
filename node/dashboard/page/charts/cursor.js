// Shows the values of a chart's item under the pointer, or of the item that the arrow keys have chosen.
//
// All charts share one highlight and one tooltip. Both lie outside of the page's content, so they survive when `show` updates a chart.

import { el, route, show } from "../lib/all.js";

/** The distance in pixels between the tooltip and its item, and between the tooltip and the edge of the window. */
const MARGIN = 8;

const highlight = el("div", { id: "highlight", hidden: true });
const tooltip = el("div", { id: "tooltip", "aria-live": "polite" });
document.body.append(highlight, tooltip);

/** The chart that has the cursor, and the position in it. @type {{ chart: Element, position: any } | null} */
let current = null;

function hide() {
  current = null;
  highlight.hidden = true;
  show(tooltip);
}

/** @param {CursorItem} item */
function display({ plot, left, right, top = 0, bottom = 100, content }) {
  const frame = plot.getBoundingClientRect();
  const x = frame.left + (frame.width * left) / 100;
  const y = frame.top + (frame.height * top) / 100;
  const width = Math.max(2, (frame.width * (right - left)) / 100);
  const height = Math.max(2, (frame.height * (bottom - top)) / 100);
  highlight.style.cssText = `left: ${x + scrollX}px; top: ${y + scrollY}px; width: ${width}px; height: ${height}px`;
  highlight.hidden = false;

  // The tooltip lies below the item if the window has enough space there, and else above it.
  show(tooltip, content);
  const { offsetWidth, offsetHeight } = tooltip;
  const maxX = document.body.clientWidth - offsetWidth - MARGIN;
  const below = y + height + MARGIN;
  const tooltipY = below + offsetHeight <= innerHeight ? below : y - offsetHeight - MARGIN;
  tooltip.style.left = `${Math.max(MARGIN, Math.min(maxX, x + (width - offsetWidth) / 2)) + scrollX}px`;
  tooltip.style.top = `${tooltipY + scrollY}px`;
}

/**
 * The attributes and handlers that give an element a cursor.
 * @template Position
 * @param {string} label describes the chart to assistive technology
 * @param {CursorModel<Position>} model
 */
export function cursor(label, model) {
  const moveTo = (chart, position) => {
    const item = position === null ? null : model.item(chart, position);
    if (!item) return hide();

    current = { chart, position };
    chart.style.cursor = item.href ? "pointer" : "";
    display(item);
  };
  const positionIn = (chart) => (current && current.chart === chart ? current.position : null);

  const open = (chart) => {
    const position = positionIn(chart);
    const href = position !== null && model.item(chart, position)?.href;
    if (href) route.open(href);
  };

  const onkeydown = (event) => {
    const chart = event.currentTarget;
    if (event.target !== chart || event.altKey || event.ctrlKey || event.metaKey) return;
    if (event.key === "Escape") return hide();
    if (event.key === "Enter") return open(chart);

    const next = model.afterKey(positionIn(chart) ?? model.start, event.key);
    if (next === null) return;
    event.preventDefault();
    model.item(chart, next)?.plot.scrollIntoView({ block: "nearest" });
    moveTo(chart, next);
  };

  const point = (event) => moveTo(event.currentTarget, model.atPointer(event));
  return {
    // This role makes a screen reader pass the arrow keys on.
    role: "application",
    "aria-roledescription": "chart",
    "aria-label": `${label}. The arrow keys show values.`,
    tabindex: 0,
    onkeydown,
    onfocus: ({ currentTarget: chart }) => chart.matches(":focus-visible") && moveTo(chart, model.start),
    onblur: ({ currentTarget: chart }) => current?.chart === chart && hide(),
    onpointerdown: point,
    onpointermove: point,
    // A finger cannot hover, so a tap shows the values and leaves them in view.
    onpointerleave: (event) => event.pointerType !== "touch" && hide(),
    onclick: (event) => event.pointerType !== "touch" && open(event.currentTarget),
  };
}

/** The index after a key that moves along `length` items; null for other keys. @param {number} index @param {string} key */
export function indexAfterKey(index, key, length) {
  const page = Math.ceil(length / 10);
  const steps = { ArrowLeft: -1, ArrowRight: 1, PageUp: -page, PageDown: page, Home: -length, End: length };
  return key in steps ? Math.max(0, Math.min(length - 1, index + steps[key])) : null;
}

/** The place of the pointer in an element, in percent from its upper left corner. @param {PointerEvent} event @param {Element} plot */
export function pointerIn({ clientX, clientY }, plot) {
  const { left, top, width, height } = plot.getBoundingClientRect();
  return { x: ((clientX - left) / width) * 100, y: ((clientY - top) / height) * 100 };
}

/** The index of the item with the least distance, or -1 if there is none. @template T @param {T[]} items @param {(item: T) => number} to */
export function nearest(items, to) {
  const distances = items.map(to);
  return distances.indexOf(Math.min(...distances));
}

addEventListener("hashchange", hide);
addEventListener("resize", hide);
