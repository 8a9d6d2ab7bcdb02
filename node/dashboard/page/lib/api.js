// Requests to the HTTP API. Paths are relative, so the page works under any sub-path.

import { el } from "./dom.js";
import { notice } from "./parts.js";
import { search } from "./route.js";
import * as session from "./session.js";
import { setClock } from "./time.js";

const BASE = "api/v1/";

/** Notes of the server, such as whose pipeline a name means. A page asks again and again, and shows each once. */
const noted = new Set();

/** `status` is 0 if there was no answer. */
export class ApiError extends Error {
  constructor(status, body) {
    super(body?.message || (status === 0 ? "The server does not answer." : `The server answered ${status}.`));
    this.status = status;
    this.code = body?.error ?? null;
    this.field = body?.details?.field ?? null;
    this.issue = body?.details?.issue ?? null;
  }
}

/** 32 random hex digits. Pages from another machine have `randomUUID` only over TLS. */
const randomId = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");

export async function request(method, path, { body, headers, signal } = /** @type {Record<string, any>} */ ({})) {
  const key = session.key();
  const sent = { ...(key && { Authorization: `Bearer ${key}` }), ...(body && { "Content-Type": "application/json" }), ...headers };
  // A browser or a proxy may send a request again if its connection breaks.
  if (method !== "GET") sent["Hodei-Request-Id"] = randomId();

  let answer;
  try {
    answer = await fetch(BASE + path, { method, headers: sent, signal, cache: "no-store", body: body && JSON.stringify(body) });
  } catch (failure) {
    if (signal?.aborted) throw failure;
    throw new ApiError(0, null);
  }
  session.setScope(answer.headers.get("Hodei-Scope"));
  session.caller.id = answer.headers.get("Hodei-Caller") ?? "";
  setClock(answer.headers.get("Date"));
  const note = answer.headers.get("Hodei-Note");
  if (note && !noted.has(note)) notice(note);
  noted.add(note);
  if (answer.ok) return answer;
  const failure = new ApiError(answer.status, await answer.json().catch(() => null));
  if (answer.status === 401) session.end();
  throw failure;
}

/** Empty parameters are left out. @type {Get} */
export const get = async (path, query = /** @type {any} */ ({}), signal = undefined) =>
  (await request("GET", path + search(query), { signal })).json();

const unless = (asked, status, instead) =>
  asked.catch((failure) => {
    if (failure.status !== status) throw failure;
    return instead(failure);
  });

/** A change that may be repeated. @type {(method: string, path: string, body?: any) => Promise<any>} */
export const send = async (method, path, body) => (await request(method, path, { body })).json();

/** Null if the server does not have it: a node without metrics, for example. @type {Optional} */
export const optional = (path, query, signal) => unless(get(path, query, signal), 404, () => null);

const refused = ({ message }) => ({ items: [], problem: message });

/** An empty list with a `problem` if the filter is wrong, or names what is private. */
export const filtered = (page) => unless(unless(page, 400, refused), 403, refused);

/** Gets a list without the repeats of frequent schedules, unless the address asks for them. Nodes before 0.7.0 cannot hide them.
 * @template {"jobs" | "pipelines" | "events"} List @param {View} view @param {List} list @returns {Promise<Answer<"get", List>>} */
export function withoutRepeats(view, list, query) {
  const all = () => view.get(list, query);
  return view.query.get("repeats") ? all() : unless(view.get(list, { ...query, hide_repeats: true }), 400, all);
}

/** Null if the key may not read it. */
export const ifAllowed = (asked) => unless(asked, 403, () => null);

/** Idempotency keys. @type {Map<string, string>} */
const unanswered = new Map();

/** Whoever sends the same request again after a lost answer creates nothing twice. @type {Post} */
export const post = async (path, body = {}) => {
  const same = `${path} ${JSON.stringify(body)}`;
  const key = unanswered.get(same) ?? randomId();
  unanswered.set(same, key);
  try {
    const answer = await request("POST", path, { body, headers: { "Idempotency-Key": key } });
    unanswered.delete(same);
    return answer.status === 204 ? /** @type {any} */ (null) : answer.json();
  } catch (failure) {
    // Without an answer, nobody knows whether anything was done.
    if (failure.status && failure.status < 500) unanswered.delete(same);
    throw failure;
  }
};

/** @returns {Promise<any[]>} */
export async function all(/** @type {any} */ path, signal, cursor = "") {
  const page = /** @type {any} */ (await get(path, { cursor }, signal));
  return [...page.items, ...(page.next_cursor ? await all(path, signal, page.next_cursor) : [])];
}

/** Posts a form, because a link would have the key in its address. */
export function download(path, query) {
  const form = el(
    "form",
    { method: "post", action: BASE + path + search(query), hidden: true },
    el("input", { name: "key", value: session.key() }),
  );
  document.body.append(form);
  form.submit();
  form.remove();
}
