// The cluster's CAs, and for administrators its secrets.

import { ago, code, count, el, empty, facts, head, may, section, table, who, words } from "../lib/all.js";
import { userName } from "./users.js";

/** @param {View} view */
export function security(view) {
  view.keep(async () => {
    const admin = may("admin");
    const [cas, secrets, key] = await Promise.all([view.get("cas"), admin && view.get("secrets"), admin && view.get("secrets-key")]);
    view.show(
      head("CAs and secrets"),
      section("CAs", caTable(cas.items), el("p.quiet", "Other programs need the output of ", code("hodei-node ca export"), ".")),
      secrets &&
        section(
          "Secrets",
          secrets.items.length
            ? secretTable(secrets.items)
            : empty("There are no secrets.", "Add one with ", code("hodei-node secret put NAME"), "."),
        ),
      key &&
        facts([
          ["Secrets key", key.number],
          ["Rotated", key.rotated_at ? ago(key.rotated_at) : "never"],
          ["Still sealed with an older key", key.pending ? count(key.pending) : null],
        ]),
    );
  }, null);
}

const caTable = (/** @type {Schema<"Ca">[]} */ cas) =>
  table("CAs", ["CA.num", "State", "Issuer.main", "Expires.num"], cas, "number", (ca) => [
    ca.number,
    words(ca.state),
    ca.issuer,
    ago(ca.expires_at),
  ]);

const secretTable = (/** @type {Schema<"ClusterSecret">[]} */ secrets) =>
  table("Secrets", ["Secret.main", "For", "Changed.num.wide", "By.wide"], secrets, "name", (secret) => [
    [secret.name, secret.source && el("small", `${secret.source}: ${secret.reference}`)],
    secret.users ? secret.users.map(userName).join(", ") || "nobody" : "everybody",
    ago(secret.put_at),
    who(secret, "put_by"),
  ]);
