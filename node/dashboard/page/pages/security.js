// The cluster's CAs, and for administrators its secrets and its audit log.

import {
  ago, code, count, el, empty, facts, filterChoice, filtered, filterField, filters, head, hoursAgo, may, pager, plural, section, table, who,
  words,
} from "../lib/all.js";
import { userName } from "./users.js";

const PERIODS = [["Last day", "1"], ["Last week", "7"], ["Last year", "365"]];

/** @param {View} view */
export function security(view) {
  view.keep(async () => {
    const admin = may("admin");
    const [cas, secrets, key] = await Promise.all([view.get("cas"), admin && view.get("secrets"), admin && view.get("secrets-key")]);
    view.show(head("CAs and secrets"),
      section("CAs", caTable(cas.items), el("p.quiet", "Other programs need the output of ", code("hodei-node ca export"), ".")),
      secrets && section("Secrets", secrets.items.length ? secretTable(secrets.items)
        : empty("There are no secrets.", "Add one with ", code("hodei-node secret put NAME"), ".")),
      key && facts([["Secrets key", key.number], ["Rotated", key.rotated_at ? ago(key.rotated_at) : "never"],
        ["Still sealed with an older key", key.pending ? count(key.pending) : null]]));
  }, null);
}

const caTable = (/** @type {Schema<"Ca">[]} */ cas) => table("CAs", ["CA.num", "State", "Issuer.main", "Expires.num"],
  cas, "number", (ca) => [ca.number, words(ca.state), ca.issuer, ago(ca.expires_at)]);

const secretTable = (/** @type {Schema<"ClusterSecret">[]} */ secrets) => table("Secrets",
  ["Secret.main", "For", "Changed.num.wide", "By.wide"],
  secrets, "name", (secret) => [
    [secret.name, secret.source && el("small", `${secret.source}: ${secret.reference}`)],
    secret.users ? secret.users.map(userName).join(", ") || "nobody" : "everybody",
    ago(secret.put_at), who(secret, "put_by"),
  ]);

/** @param {View} view */
export function audit(view) {
  const { days, on, who: party, cursor } = Object.fromEntries(view.query);
  const since = hoursAgo((Number(days) || 1) * 24);
  if (!may("admin")) return view.show(head("Audit log"), empty("Only administrators may read the audit log."));
  view.keep(async () => {
    const page = await filtered(view.get("audit", { since, on, who: party, cursor }));
    view.show(head("Audit log"),
      filters(filterChoice("Period", "days", PERIODS, "1"), filterField("on", { "data-key": "/" }), filterField("who")),
      (page.silent_nodes ?? []).map(({ node, reason }) => el("p.lead", `The lines of node ${node} are missing: ${reason}`)),
      page.removed_nodes?.length > 0 && el("p.quiet", `The lines of removed nodes are missing: ${page.removed_nodes.join(", ")}`),
      page.items.length ? auditTable(page.items) : empty("No line matches these filters.", page.problem ?? ""),
      pager(page.next_cursor, "Oldest", "Newer"));
  }, null);
}

const auditTable = (/** @type {Schema<"AuditLine">[]} */ lines) => table("Audit log",
  ["When.num.wide", "Who", "Request.main", "Result", "From.wide"],
  lines, null, (line) => [
    ago(line.at), [line.name ?? who(line, "who"), line.by === "ca_key" && el("small", "with the key of the CA")],
    [line.did, line.action && ` (${line.action})`, line.on && el("small", line.on), line.requests && el("small", plural(line.requests, "request"))],
    words(line.result), line.from,
  ]);
