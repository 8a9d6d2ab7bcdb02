// Routes are fragments, so that the server need not know them: #/jobs?status=FAILED.

export function current() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  return { path: path.split("/").filter(Boolean).map(decode), query: new URLSearchParams(query ?? "") };
}

// A mistyped address is an unknown page, not an error.
function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

/** With its question mark. Empty parameters are left out. */
export function search(query) {
  const set = Object.entries(query).filter(([, value]) => (value ?? "") !== "");
  return set.length ? `?${new URLSearchParams(Object.fromEntries(set))}` : "";
}

export const to = (path, query = {}) => `#/${path}${search(query)}`;

export const open = (address) => (location.hash = address);

export const go = (path) => open(to(path));

export const parameter = (name) => current().query.get(name) ?? "";

/** This page with other parameters. A list then begins again. */
export function changed(parameters) {
  const { path, query } = current();
  return to(path.map(encodeURIComponent).join("/"), { ...Object.fromEntries(query), cursor: "", ...parameters });
}

/** Changes the address without a new page or an entry in the history. */
export const note = (parameters) => history.replaceState(null, "", changed(parameters));
