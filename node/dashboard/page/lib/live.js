// Keeps a page up to date, with one stream a tab: a browser opens only six connections to a server over HTTP/1.1.
// A hidden tab polls now and then; so does one whose proxy holds streams back, or whose cluster is very busy.

import { ApiError } from "./api.js";
import { read } from "./stream.js";

const POLL_HIDDEN = 15_000;
const POLL_SHOWN = 2_000;
/** Then a stream is tried again: a busy server may look like a proxy that holds streams back. */
const POLL_FOR = 60_000;
/** With more messages in a second, polling is cheaper. */
const FLOOD = 200;
const RETRY_FIRST = 500;
const RETRY_LONGEST = 8_000;

/** @type {"live" | "polling" | "offline" | "idle"} */
let state = "idle";
/** An older follower says nothing more about the state. @type {object | null} */
let newest = null;

export const liveState = () => state;

function change(next) {
  if (next === state) return;
  state = next;
  dispatchEvent(new CustomEvent("frame"));
}

/** @param {Following} options */
export async function follow({ path, signal, onMessage, poll, wakesOnly = false, ended = () => false, failed = () => {} }) {
  const me = {};
  newest = me;
  const setState = (next) => newest === me && change(next);
  let lastId = null;
  let wait = RETRY_FIRST;
  let pollUntil = 0;
  let [second, messages] = [0, 0];
  while (!signal.aborted && !ended()) {
    if (document.hidden || Date.now() < pollUntil) {
      setState("polling");
      if (document.hidden) await pause(POLL_HIDDEN, signal);
      if (signal.aborted) break;
      await poll().then(
        () => failed(null),
        (failure) => {
          if (signal.aborted) return;
          setState("offline");
          failed(failure);
        },
      );
      if (!document.hidden && !ended()) await pause(POLL_SHOWN, signal);
      continue;
    }
    const shown = new AbortController();
    const hide = () => document.hidden && shown.abort();
    document.addEventListener("visibilitychange", hide);
    try {
      const over = await read(path(), {
        lastId,
        signal: AbortSignal.any([signal, shown.signal]),
        onOpen() {
          wait = RETRY_FIRST;
          setState("live");
          failed(null);
        },
        onMessage(message) {
          lastId = message.id ?? lastId;
          onMessage(message);
          if (Date.now() - second > 1000) [second, messages] = [Date.now(), 0];
          if (!wakesOnly || ++messages < FLOOD) return;
          [pollUntil, lastId] = [Date.now() + POLL_FOR, null];
          shown.abort();
        },
      });
      if (over) break;
    } catch (failure) {
      if (signal.aborted || shown.signal.aborted) continue;
      if (!(failure instanceof ApiError)) setState("offline");
      else if (failure.code === "SILENT") {
        pollUntil = Date.now() + POLL_FOR;
        continue;
        // The events after that position are no longer kept: begin anew.
      } else if (failure.status === 410) lastId = null;
      else {
        failed(failure);
        if (failure.status >= 400 && failure.status < 500) break;
        setState(failure.status ? "polling" : "offline");
      }
    } finally {
      document.removeEventListener("visibilitychange", hide);
    }
    if (ended()) break;
    await pause(wait, signal);
    wait = Math.min(wait * 2, RETRY_LONGEST);
  }
  setState("idle");
}

/** Ends early if the tab is shown or hidden, or with `signal`. */
const pause = (ms, signal) =>
  new Promise((resolve) => {
    const over = new AbortController();
    const done = () => resolve(over.abort());
    setTimeout(done, ms);
    for (const [target, event] of [
      [document, "visibilitychange"],
      [signal, "abort"],
    ])
      target.addEventListener(event, done, { signal: over.signal });
  });

/** Calls `load` once at a time, and at most once in `rest` milliseconds. */
export function calmly(load, rest) {
  let wanted = false;
  let busy = false;
  return async () => {
    wanted = true;
    if (busy) return;
    busy = true;
    while (wanted) {
      wanted = false;
      await load();
      await new Promise((resolve) => setTimeout(resolve, rest));
    }
    busy = false;
  };
}
