// The API key, and what it may do. `hodei-node ui` opens the page with `#key=KEY`. `localStorage` keeps it for all tabs.
//
// Nothing outlives the key that it was seen or typed with. When the key changes or ends, `store` removes everything that the dashboard
// has stored, and every tab loads again, which drops its caches. So the name of each stored item must begin with `PREFIX`.

const PREFIX = "hodei.";
const PLACE = `${PREFIX}key`;
const RANK = { read: 0, user: 1, admin: 2 };

/** Null until the server has said it. @type {keyof typeof RANK | null} */
let scope = null;

/** The key's owner, once the server has said it. */
export const caller = { id: "" };

/** The key that this tab was loaded with. @type {string | null} */
let ownKey = null;

export const key = () => ownKey;

export function start() {
  takeFromAddress();
  ownKey = localStorage.getItem(PLACE);

  addEventListener("hashchange", () => takeFromAddress() && reloadIfChanged());
  addEventListener("storage", reloadIfChanged);
  // A page that the Back button restores has missed the events of other tabs.
  addEventListener("pageshow", reloadIfChanged);
}

export function signIn(value) {
  store(value);
  reloadIfChanged();
}

/** Ends the session of this tab, unless another tab has already replaced it. The address stays, so that sign-in leads back to it. */
export function end() {
  if (localStorage.getItem(PLACE) === ownKey) store(null);
  reloadIfChanged();
}

/** Also leaves the address, which may hold a search. */
export function signOut() {
  history.replaceState(null, "", "#/");
  end();
}

/** @param {string | null} value */
function store(value) {
  if (value === localStorage.getItem(PLACE)) return;

  // Behind a proxy, other applications may have the same origin.
  for (const name of Object.keys(localStorage)) if (name.startsWith(PREFIX)) localStorage.removeItem(name);
  if (value !== null) localStorage.setItem(PLACE, value);
}

function reloadIfChanged() {
  if (localStorage.getItem(PLACE) === ownKey) return;

  // The old page would stay on the screen for as long as the server takes to answer.
  document.documentElement.style.display = "none";
  location.reload();
}

function takeFromAddress() {
  const found = /^#key=([^&]+)&?(.*)$/.exec(location.hash);
  if (!found) return false;

  store(decodeURIComponent(found[1]).trim());
  history.replaceState(null, "", `#${found[2] || "/"}`);
  return true;
}

export function setScope(named) {
  if (!named || !(named in RANK) || named === scope) return;
  scope = /** @type {keyof typeof RANK} */ (named);
  dispatchEvent(new CustomEvent("frame"));
}

/** While nothing is known, the page offers it and the server decides. @param {"user" | "admin"} needed */
export const may = (needed) => scope === null || RANK[scope] >= RANK[needed];
