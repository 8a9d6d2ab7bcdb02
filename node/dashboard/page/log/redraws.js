// A progress bar sends its line in pieces, and each draws over those before it. `node/http/src/logs/line.rs` has the same rule.

/** Returns a function that takes the next line of a `source`, and returns the pieces that this line hides. */
export function redraws() {
  const unfinished = new Map();
  return (/** @type {Line} */ line, source = line.stream) => {
    const { pieces = [], returned = false } = unfinished.get(source) ?? {};
    const blank = pieces.length > 0 && /^\r*$/.test(line.line);
    const hidden = blank ? [line] : returned || /\r[^\r]/.test(line.line) ? pieces.splice(0) : [];
    if (!blank) pieces.push(line);
    unfinished.set(source, line.partial && { pieces, returned: line.line.endsWith("\r") });
    return hidden;
  };
}

/** What was written since the cursor last returned. */
export const lastFrame = (text) => text.slice(text.lastIndexOf("\r", text.trimEnd().length - 1) + 1);
