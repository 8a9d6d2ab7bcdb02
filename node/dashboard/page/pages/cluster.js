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
  exact,
  facts,
  field,
  head,
  input,
  may,
  now,
  plural,
  post,
  rowForm,
  section,
  select,
  send,
  status,
  table,
  who,
} from "../lib/all.js";
import { clusterPicture, elections } from "./cluster-picture.js";

const KEYS_RELOAD_INTERVAL_MS = 10_000;

/** Any node reports the cluster's status, but listing keys needs a leader. So the status never waits for the keys. @param {View} view */
export function cluster(view) {
  /** @type {Cluster} */
  let cluster;
  let loadedAt = 0;
  let isStale = false;
  const keys = apiKeys(view, () => draw());

  const load = async () => {
    try {
      cluster = await view.get("cluster");
      [loadedAt, isStale] = [now(), false];
      keys.refresh();
    } catch (failure) {
      isStale = true;
      throw failure;
    } finally {
      if (cluster) draw();
    }
  };

  const draw = () => {
    const { state, text } = isStale ? { state: "UNKNOWN", text: `as of ${exact(loadedAt)}` } : health(cluster);
    view.show(
      head("Cluster", status(state, text)),
      // The class `moving` reloads the page often, because an election sends no event while it lasts.
      el("div", { class: isStale ? "moving stale" : "moving" }, clusterPicture(cluster)),
      el("ul.warnings", cluster.findings.filter(isShown).map(finding)),
      facts([
        ["Term", count(cluster.term)],
        ["Feature level", cluster.feature_level],
        ["Rights", cluster.rights],
        ["Id", code(cluster.cluster_id)],
      ]),
      elections(cluster),
      keys.draw(),
    );
  };

  view.keep(load, "node");
}

/** @param {View} view @param {() => void} changed */
function apiKeys(view, changed) {
  /** @type {any[] | null} */
  let valid = null;
  let problem = "";
  /** The secret of a new key. It is shown once. @type {string | null} */
  let secret = null;
  let newestRequest = 0;
  let reloadAt = 0;

  const load = async () => {
    const request = ++newestRequest;
    reloadAt = Infinity;
    const answer = await all("keys", view.signal).catch((failure) => failure);
    if (request !== newestRequest) return;

    // Keys that have ended are listed for a week.
    if (Array.isArray(answer)) valid = answer.filter((key) => key.state === "valid");
    problem = answer.message ?? "";
    reloadAt = problem ? 0 : Date.now() + KEYS_RELOAD_INTERVAL_MS;
    changed();
  };

  const create = async (fields) => {
    secret = (await post("keys", fields)).key;
    await load();
  };

  const list = () => {
    if (problem) return empty("The keys cannot be listed now.", problem);
    if (!valid) return el("p.quiet", "Reading…");
    return valid.length ? keyTable(valid, load) : empty("You have no API keys.", "Programs and browsers sign in with one.");
  };

  return {
    refresh: () => Date.now() >= reloadAt && load(),
    draw: () =>
      section(
        "API keys",
        secret && el("div.made", { key: "secret", role: "status" }, el("p", "Copy the key now. It is not shown again."), command(secret)),
        el("div", list()),
        may("user") && form(create),
      ),
  };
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
        `Revoke the key ${key.name} and the keys that it has created? Whoever uses them loses access at once.`,
        async () => {
          await send("DELETE", `keys/${key.id}?descendants=true`);
          await load();
          return "The key is revoked";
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
