// Builds elements and brings what is shown up to date. Text only ever becomes text nodes and attributes, never markup.
//
//   show(root, el("p.note", { title }, "Hello ", el("b", name)))
//
// `show` changes only what differs, so that focus, selection, scroll position and open <details> stay. Children with a `key` are matched
// by it, all others by their place. What a host element has as its `mount`, such as a log, changes by itself.

/** Functions in `props` are event handlers (`onclick`); null and false leave an attribute out. */
export const el = (name, ...inside) => fill((tag) => document.createElement(tag), name, inside);

export const svg = (name, ...inside) => fill((tag) => document.createElementNS("http://www.w3.org/2000/svg", tag), name, inside);

function fill(make, name, inside) {
  const [tag, ...classes] = name.split(".");
  const node = make(tag);
  const props = inside[0]?.constructor === Object ? inside.shift() : {};
  if (classes.length) node.setAttribute("class", classes.join(" "));
  node.handlers = {};
  for (const [name, value] of Object.entries(props)) {
    if (typeof value === "function") {
      node[name] = value;
      node.handlers[name] = value;
    } else if (name === "key") node.key = String(value);
    else if (name === "mount") {
      node.mounts = value;
      node.classList.add("mount");
    } else if (name === "value") {
      node.value = value ?? "";
      node.given = node.value;
    } else if (name === "checked" || name === "indeterminate") node[name] = Boolean(value);
    else if (name === "vars") for (const [key, text] of Object.entries(value)) node.style.setProperty(key, text);
    else if ((value ?? false) !== false) {
      node.setAttribute(name, value === true ? "" : String(value));
    }
  }
  add(node, inside);
  return node;
}

function add(node, children) {
  for (const child of children) {
    if (Array.isArray(child)) add(node, child);
    else if (child instanceof Node) node.append(child);
    else if ((child ?? false) !== false) node.append(String(child));
  }
}

export function show(root, ...children) {
  const wanted = document.createDocumentFragment();
  add(wanted, children);
  matchChildren(root, wanted);
}

function matchChildren(shown, wanted) {
  const keyed = new Map();
  for (const node of shown.childNodes) if (node.key !== undefined) keyed.set(node.key, node);

  // Remove obsolete nodes first. Otherwise all later nodes would move, and lose the focus.
  const wantedKeys = new Set([...wanted.childNodes].map((node) => node.key));
  for (const [key, node] of keyed) if (!wantedKeys.has(key)) node.remove();

  let place = shown.firstChild;
  for (const next of [...wanted.childNodes]) {
    let same = next.key === undefined ? place : keyed.get(next.key);
    if (next.key === undefined) while (same && same.key !== undefined) same = same.nextSibling;
    if (same && same.nodeName === next.nodeName && same.key === next.key) {
      if (same === place) place = place.nextSibling;
      else shown.insertBefore(same, place);
      match(same, next);
    } else {
      shown.insertBefore(next, place);
      if (next instanceof Element) for (const host of [next, ...next.querySelectorAll(".mount")]) mount(host, host);
    }
  }
  while (place) {
    const after = place.nextSibling;
    place.remove();
    place = after;
  }
}

function mount(shown, wanted) {
  if (wanted.mounts && shown.firstChild !== wanted.mounts) shown.replaceChildren(wanted.mounts);
}

function match(shown, wanted) {
  if (shown.nodeType === Node.TEXT_NODE) {
    if (shown.data !== wanted.data) shown.data = wanted.data;
    return;
  }
  for (const { name } of [...shown.attributes]) if (!wanted.hasAttribute(name) && name !== "open") shown.removeAttribute(name);
  for (const { name, value } of wanted.attributes) {
    if (name === "style") shown.style.cssText = wanted.style.cssText;
    else if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  for (const name of Object.keys(shown.handlers ?? {})) if (!(name in wanted.handlers)) shown[name] = null;
  for (const [name, handler] of Object.entries(wanted.handlers ?? {})) shown[name] = handler;
  shown.handlers = wanted.handlers;
  if ("checked" in wanted) {
    shown.checked = wanted.checked;
    shown.indeterminate = wanted.indeterminate;
  }
  if (wanted.mounts) mount(shown, wanted);
  else if (shown.nodeName !== "TEXTAREA") matchChildren(shown, wanted);
  // What somebody has typed stays until the page gives the field another value.
  if (wanted.given !== undefined && wanted.given !== shown.given) {
    shown.given = wanted.given;
    if (shown !== document.activeElement) shown.value = wanted.given;
  }
}
