// The nodes of the cluster, what needs attention, and API keys.

import {
  actionsColumn,
  ago,
  all,
  askingButton,
  code,
  command,
  count,
  el,
  empty,
  facts,
  field,
  head,
  input,
  may,
  plural,
  post,
  rowForm,
  section,
  select,
  send,
  span,
  status,
  table,
  who,
} from "../lib/all.js";

/** @param {View} view */
export function cluster(view) {
  /** The secret of a new key. It is shown once. */
  let made = null;

  const load = async () => {
    const [cluster, keys] = await Promise.all([view.get("cluster"), all("keys", view.signal)]);
    const { state, text } = health(cluster);
    // Keys that have ended are listed for a week.
    const valid = keys.filter((key) => key.state === "valid");
    view.show(
      head("Cluster", status(state, text)),
      el("ul.warnings", cluster.findings.filter(isShown).map(finding)),
      nodes(cluster),
      facts([
        ["Term", count(cluster.term)],
        ["Feature level", cluster.feature_level],
        ["Rights", cluster.rights],
        ["Id", code(cluster.cluster_id)],
      ]),
      section(
        "API keys",
        made && el("div.made", { role: "status" }, el("p", "Copy the key now. It is not shown again."), command(made)),
        valid.length ? keyTable(valid, load) : empty("You have no API keys.", "Programs and browsers sign in with one."),
        may("user") &&
          form(async (fields) => {
            made = (await post("keys", fields)).key;
            await load();
          }),
      ),
    );
  };
  view.keep(load, "node");
}

/** @param {Cluster} cluster */
function nodes(cluster) {
  const newest = Math.max(...cluster.nodes.map((node) => node.applied_index));
  return table(
    "Nodes",
    ["Status.state", "Node.num", "Address.main", "Role.wide", "Behind.num", "Heard from.num.wide", "Version.wide"],
    cluster.nodes,
    "id",
    (node) => [
      status(node.healthy ? "HEALTHY" : "UNREACHABLE", node.healthy ? "Healthy" : "Unhealthy"),
      node.id,
      node.address,
      node.id === cluster.leader ? "leader" : node.role,
      count(newest - node.applied_index),
      typeof node.heard_ms_ago !== "number" ? "never" : `${span(node.heard_ms_ago)} ago`,
      node.version,
    ],
  );
}

const keyTable = (keys, load) =>
  table("API keys", ["Name.main", "Scope", "Owner.wide", "Created.num.wide", "Expires.num", actionsColumn()], keys, "id", (key) => [
    key.name,
    key.scope,
    who(key, "owner"),
    ago(key.created_at),
    key.expires_at ? ago(key.expires_at) : "never",
    may("user") &&
      askingButton(
        "Revoke",
        `Revoke the key ${key.name}? Whoever uses it loses access at once.`,
        async () => {
          const { descendants } = await send("DELETE", `keys/${key.id}?descendants=false`);
          await load();
          const names = descendants.map((child) => child.name).join(", ");
          return names ? `The key is revoked. It has created keys that are still valid: ${names}` : "The key is revoked";
        },
        key.name,
      ),
  ]);

const form = (create) =>
  rowForm(
    "New key",
    "Create a key",
    create,
    input("name", "name", { required: true }),
    field(
      "may",
      select(
        [
          ["read", "read"],
          ["user", "read and run jobs"],
          ["admin", "do everything"],
        ].slice(0, may("admin") ? 3 : 2),
        "read",
        { name: "scope" },
      ),
    ),
    field(
      "expires after",
      select(
        [
          ["1d", "a day"],
          ["30d", "30 days"],
          ["365d", "a year"],
        ],
        "30d",
        { name: "ttl" },
      ),
    ),
  );

const needsAction = (finding) => finding.severity !== "notice";
const isShown = (finding) => needsAction(finding) || ["mixed_releases", "upgrade_pending"].includes(finding.code);

/** @param {Schema<"Finding">} found */
function finding(found) {
  const text = `${found.message[0].toUpperCase()}${found.message.slice(1)}.`;
  const advice = found.command && [" Suggested command: ", code(found.command)];
  return el("li", status(needsAction(found) ? "SET_ASIDE" : "PENDING", /** @type {any} */ ([text, advice])));
}

/** The verdict is that of `doctor`. @param {Cluster} cluster */
export function health(cluster) {
  if (!cluster.leader || cluster.findings.some(({ code }) => code === "no_quorum")) {
    return { state: "LOST", text: "no majority, nothing can be changed" };
  }
  const text = `${cluster.nodes.filter((node) => node.healthy).length} of ${plural(cluster.nodes.length, "node")} healthy`;
  const warnings = cluster.findings.filter(needsAction).length;
  return warnings ? { state: "SET_ASIDE", text: `${text}, ${plural(warnings, "warning")}` } : { state: "HEALTHY", text };
}
