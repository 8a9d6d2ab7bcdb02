// The cluster as a picture: a card for each node, and an arc from the leader to each node that it replicates to.
//
// The cards keep their places when the leader changes. They stand in a row, or in a column on a narrow screen.

import { ago, count, el, empty, exact, plural, section, span, status, svg, table } from "../lib/all.js";

const MAX_AGENT_DOTS = 60;
/** A node that was silent for longer does not answer. */
const MAX_SILENCE_MS = 2000;

/** @param {Cluster} cluster */
export function clusterPicture(cluster) {
  const nodes = cluster.nodes.toSorted((a, b) => a.id - b.id);
  const newest = Math.max(...nodes.map((node) => node.applied_index));
  const cards = nodes.map((node) => card(node, cluster.leader, newest - node.applied_index));

  return el(
    "div.picture",
    { vars: { "--nodes": nodes.length } },
    nodes.length > 1 && [arcs(nodes, cluster.leader, "row"), arcs(nodes, cluster.leader, "column")],
    el("ul", { "aria-label": "Nodes" }, cards),
  );
}

/** @param {Schema<"Node">[]} nodes @param {number | null | undefined} leader @param {"row" | "column"} direction */
function arcs(nodes, leader, direction) {
  const leaderIndex = nodes.findIndex(({ id }) => id === leader);
  const centre = (index) => ((index + 0.5) / nodes.length) * 100;
  const point = (along, across) => (direction === "row" ? `${along} ${across}` : `${across} ${along}`);

  const arc = (node, index) => {
    if (leaderIndex < 0 || index === leaderIndex) return null;

    // The arc to a more distant node is higher, so that no two arcs cross.
    const [from, to] = [centre(leaderIndex), centre(index)];
    const control = 30 - (55 * Math.abs(index - leaderIndex)) / (nodes.length - 1);
    const d = `M${point(from, 100)}C${point(from, control)} ${point(to, control)} ${point(to, 100)}`;
    return svg("path", { class: node.healthy ? "busy" : "bad", d });
  };
  return svg(
    "svg",
    { class: `arcs ${direction}`, viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
    nodes.map(arc),
  );
}

/** Without a majority no node is healthy, so the picture tells those that still run from the others. @param {Schema<"Node">} node */
function condition(node, leader) {
  if (node.healthy) return { kind: "healthy", shown: status("HEALTHY", "Healthy") };
  if ((node.heard_ms_ago ?? Infinity) > MAX_SILENCE_MS) return { kind: "silent", shown: status("UNREACHABLE", "Does not answer") };
  return { kind: "unhealthy", shown: status("LACKING", leader ? "Unhealthy" : "Waits for a leader") };
}

/** `lag` is the number of log entries that the node has yet to apply. @param {Schema<"Node">} node */
function card(node, leader, /** @type {number} */ lag) {
  const isLeader = node.id === leader;
  const { kind, shown } = condition(node, leader);
  const role = isLeader ? "Leader" : node.role === "voter" ? "Follower" : "Learner";
  const heard = typeof node.heard_ms_ago === "number" ? `heard from ${span(node.heard_ms_ago)} ago` : "never heard from";

  return el(
    "li",
    { key: node.id, class: `member ${kind}${isLeader ? " leader" : ""}` },
    el("header", el("strong", `Node ${node.id}`), el("span.role", role)),
    el("div", shown),
    el("div", `${count(lag)} ${lag === 1 ? "entry" : "entries"} behind`, el("small", `, ${heard}`)),
    agents(node.agents),
    el("small", `${node.address} · ${node.version}`),
  );
}

/** Nodes before 0.8.0 do not count their agents. @param {number | null | undefined} connected */
function agents(connected) {
  if (typeof connected !== "number") return null;

  const dots = Array.from({ length: Math.min(connected, MAX_AGENT_DOTS) }, () => el("i"));
  return el("div.agents", el("span", plural(connected, "agent")), dots, connected > MAX_AGENT_DOTS && "…");
}

/** @param {Cluster} cluster */
export function elections({ elections: recent }) {
  if (!recent) return null;

  const row = ({ term, leader, at }) => [count(term), `Node ${leader}`, exact(at), ago(at)];
  return section(
    "Recent elections",
    recent.length
      ? el("div.elections", table("Elections", ["Term.num", "Leader.main", "Time.num", "Age.num"], recent, "term", row))
      : empty("This node has seen no election since its start."),
  );
}
