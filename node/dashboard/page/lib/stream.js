// Server-sent events by `fetch`, because `EventSource` cannot send the key.

import { ApiError, request } from "./api.js";

/** The server sends a comment every 15 s. */
const DEAD_AFTER = 40_000;
/** A proxy that buffers shows itself by sending nothing at first. */
const FIRST_BYTE = 3_000;

/** After so many milliseconds of work, the browser gets its turn. */
const BUSY = 10;

function parse(block) {
  const message = { event: "message", id: null, data: "" };
  for (const line of block.split("\n")) {
    const [, name, value] = /^(data|id|event): ?(.*)/s.exec(line) ?? [];
    if (name) message[name] = value;
  }
  return message;
}

/** Returns true if there is nothing more to come. */
export async function read(path, { lastId, signal, onOpen, onMessage }) {
  const headers = { Accept: "text/event-stream" };
  if (lastId) headers["Last-Event-ID"] = lastId;
  const silent = new AbortController();
  let timer = setTimeout(() => silent.abort(), FIRST_BYTE);
  try {
    const answer = await request("GET", path, { headers, signal: AbortSignal.any([signal, silent.signal]) });
    if (answer.status === 204 || !answer.body) return true;
    let rest = "";
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let rested = performance.now();
    for (let first = true; ; first = false) {
      const { done, value } = await reader.read();
      if (done) return false;
      clearTimeout(timer);
      timer = setTimeout(() => silent.abort(), DEAD_AFTER);
      if (first) onOpen();
      const blocks = (rest + value).split("\n\n");
      rest = blocks.pop() ?? "";
      for (const message of blocks.map(parse)) {
        if (message.data) onMessage(message);
        if (performance.now() - rested < BUSY) continue;
        await new Promise((resolve) => setTimeout(resolve));
        rested = performance.now();
      }
    }
  } catch (failure) {
    if (silent.signal.aborted && !signal.aborted) throw new ApiError(0, { error: "SILENT" });
    throw failure;
  } finally {
    clearTimeout(timer);
  }
}
