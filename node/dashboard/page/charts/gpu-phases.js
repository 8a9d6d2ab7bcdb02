// The bars of one GPU while an attempt holds it. Their tone says only how much the GPU was used.

/** A GPU whose mean utilization is below this percentage counts as idle. The node uses the same bound. */
const IDLE_PERCENT = 10;
/** Samples lag behind the start and the end of an attempt. A shorter time without one gets no bar of its own. */
const MIN_UNMEASURED_MS = 15_000;

export const GPU_TONES = { busy: "In use", wait: `Allocated but idle (below ${IDLE_PERCENT}%)`, held: "Allocated, utilization not known" };

/** @param {string} id */
export const gpuName = (id) => (id.startsWith("GPU-") ? id.slice(0, 12) : `GPU ${id}`);

/**
 * Divides the bar of an attempt by the phases of one of its GPUs.
 * @param {Bar} whole @param {Schema<"GpuPhase">[]} phases @param {string | null} gpu @returns {Bar[]}
 */
export function phaseBars(whole, phases, gpu) {
  /** @type {Bar[]} */
  const bars = [];
  let from = whole.from;
  const addUntil = (/** @type {number} */ time, /** @type {number | null} */ percent) => {
    const to = Math.min(time, whole.to);
    if (to > from) bars.push(bar(whole, { from, to }, percent));
    from = Math.max(from, to);
  };

  for (const phase of phases.filter((phase) => phase.gpu === gpu)) {
    const [start, end] = [whole.from + phase.from_ms, whole.from + phase.to_ms];
    if (start - from >= MIN_UNMEASURED_MS) addUntil(start, null);
    addUntil(whole.to - end < MIN_UNMEASURED_MS ? whole.to : end, phase.percent);
  }

  addUntil(whole.to, null);
  return bars;
}

/** @param {Bar} whole @param {Period} period @param {number | null} percent @returns {Bar} */
function bar(whole, period, percent) {
  const part = { ...whole, ...period, isOpen: whole.isOpen && period.to === whole.to };
  if (percent === null) return { ...part, tone: "held" };

  return {
    ...part,
    tone: percent < IDLE_PERCENT ? "wait" : "busy",
    text: [`${percent}%`, whole.text].filter(Boolean).join(" · "),
    details: () => [...(whole.details?.() ?? []), `${percent}% mean utilization`],
  };
}
