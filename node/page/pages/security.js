// The cluster's CAs, and for administrators its secrets and its audit log.

import {
  ago, choice, code, count, el, empty, facts, filtered, filterField, heading, may, pager, plural, route, section, table, who, words,
} from "../lib/all.js";

const DAY_MS = 86_400_000;
const PERIODS = [["Last day", "1"], ["Last week", "7"], ["Last year", "365"]];

/** @param {View} view */
export function security(view) {
  view.keep(async () => {
    const admin = may("admin");
    const [cas, secrets, key] = await Promise.all([view.get("cas"), admin && view.get("secrets"), admin && view.get("secrets-key")]);
    view.show(heading("Cluster", "CAs and secrets"),
      section("CAs", caTable(cas.items), el("p.quiet", "Other programs need the output of ", code("hodei-node ca export"), ".")),
      secrets && section("Secrets", secrets.items.length ? secretTable(secrets.items)
        : empty("There are no secrets.", "Add one with ", code("hodei-node secret put NAME"), ".")),
      key && facts([["Secrets key", key.number], ["Rotated", key.rotated_at ? ago(key.rotated_at) : "never"],
        ["Still sealed with an older key", key.pending ? count(key.pending) : null]]));
  }, null);
}

const caTable = (/** @type {Schema<"Ca">[]} */ cas) => table("CAs", [["CA", "num"], ["State"], ["Issuer", "main"], ["Expires", "num"]],
  cas.map((ca) => ({ key: String(ca.number), cells: [ca.number, words(ca.state), ca.issuer, ago(ca.expires_at)] })));

const secretTable = (/** @type {Schema<"ClusterSecret">[]} */ secrets) => table("Secrets",
  [["Secret", "main"], ["For"], ["Changed", "num wide"], ["By", "wide"]],
  secrets.map((secret) => ({ key: secret.name, cells: [
    [secret.name, secret.source && el("small", `${secret.source}: ${secret.reference}`)],
    secret.users ? secret.users.map((user) => user.name ?? who(`user/${user.id}`)).join(", ") || "nobody" : "everybody",
    ago(secret.put_at), secret.put_by_name ?? who(secret.put_by),
  ] })));

/** @param {View} view */
export function audit(view) {
  const filter = { days: view.query.get("days") || "1", on: view.query.get("on"), who: view.query.get("who") };
  const since = new Date(Date.now() - (Number(filter.days) || 1) * DAY_MS).toISOString();
  const cursor = view.query.get("cursor");
  const address = (changed) => route.to("audit", { ...filter, ...changed });
  const change = (changed) => route.open(address(changed));
  if (!may("admin")) return view.show(heading("Cluster", "Audit log"), empty("Only administrators may read the audit log."));
  view.keep(async () => {
    const page = await filtered(view.get("audit", { since, on: filter.on, who: filter.who, cursor }));
    view.show(heading("Cluster", "Audit log"),
      el("div.filters", choice("Period", PERIODS, filter.days, (days) => change({ days })),
        filterField("on", filter.on, change, { "data-key": "/" }), filterField("who", filter.who, change)),
      (page.silent_nodes ?? []).map(({ node, reason }) => el("p.lead", `The lines of node ${node} are missing: ${reason}`)),
      page.removed_nodes?.length > 0 && el("p.quiet", `The lines of removed nodes are missing: ${page.removed_nodes.join(", ")}`),
      page.items.length ? auditTable(page.items) : empty("No line matches these filters.", page.problem ?? ""),
      pager(address, cursor, page.next_cursor, ["Oldest", "Newer"]));
  }, null);
}

const auditTable = (/** @type {Schema<"AuditLine">[]} */ lines) => table("Audit log",
  [["When", "num wide"], ["Who"], ["Request", "main"], ["Result"], ["From", "wide"]],
  lines.map((line, index) => ({ key: String(index), cells: [
    ago(line.at), [line.name ?? who(line.who), line.by === "ca_key" && el("small", "with the key of the CA")],
    [line.did, line.action && ` (${line.action})`, line.on && el("small", line.on), line.requests && el("small", plural(line.requests, "request"))],
    words(line.result), line.from,
  ] })));
