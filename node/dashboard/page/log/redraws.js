// A progress bar sends its line in pieces, and each draws over those before it. `node/http/src/logs/line.rs` has the same rule.

const isBlank = (line) => /^\r*$/.test(line.line);

/** Whether a piece adds to the `previous` entry of its stream, and does not draw over it. @param {Line} previous @param {Line} piece */
export const isContinuation = (previous, piece) =>
  Boolean(previous.partial) && (isBlank(piece) || !(previous.line.endsWith("\r") || /\r[^\r]/.test(piece.line)));

/** Returns a function that takes the next line of a `source`, and returns the pieces that this line hides. */
export function redraws() {
  const unfinished = new Map();
  return (/** @type {Line} */ line, source = line.stream) => {
    const { pieces = [], previous = null } = unfinished.get(source) ?? {};
    unfinished.set(source, line.partial && { pieces, previous: line });
    if (previous && isBlank(line)) return [line];

    const hidden = previous && !isContinuation(previous, line) ? pieces.splice(0) : [];
    pieces.push(line);
    return hidden;
  };
}

/** What was written since the cursor last returned. */
export const lastFrame = (text) => text.slice(text.lastIndexOf("\r", text.trimEnd().length - 1) + 1);
