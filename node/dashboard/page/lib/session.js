// The API key, and what it may do. `hodei-node ui` opens the page with `#key=KEY`. `localStorage` keeps it for all tabs.

const PLACE = "hodei.key";
const RANK = { read: 0, user: 1, admin: 2 };

/** Null until the server has said it. @type {keyof typeof RANK | null} */
let scope = null;

/** The key's owner, once the server has said it. */
export const caller = { id: "" };

export const key = () => localStorage.getItem(PLACE);

export function signIn(value) {
  localStorage.setItem(PLACE, value.trim());
  scope = null;
}

export function signOut() {
  localStorage.removeItem(PLACE);
  scope = null;
}

export function takeFromAddress() {
  const found = /^#key=([^&]+)&?(.*)$/.exec(location.hash);
  if (!found) return;
  signIn(decodeURIComponent(found[1]));
  history.replaceState(null, "", `#${found[2] || "/"}`);
}

export function setScope(named) {
  if (!named || !(named in RANK) || named === scope) return;
  scope = /** @type {keyof typeof RANK} */ (named);
  dispatchEvent(new CustomEvent("frame"));
}

/** While nothing is known, the page offers it and the server decides. @param {"user" | "admin"} needed */
export const may = (needed) => scope === null || RANK[scope] >= RANK[needed];
