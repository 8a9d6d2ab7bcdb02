// Teams, and for administrators the users with their accounts.

import {
  ago, all, ask, attempt, button, code, count, el, empty, field, heading, ifAllowed, may, request, section, select, send, submitted, table, who,
} from "../lib/all.js";

const userName = (user) => user.name ?? who(`user/${user.id}`);

/** A choice of the team for new work, and a function that reads it. It is hidden while there are no teams. @param {View} view */
export function teamField(view, onchange = () => {}) {
  const control = select([["", "none"]], "", { name: "team", onchange });
  const element = field("team", control, { hidden: true });
  view.optional("teams").then((teams) => {
    control.append(...(teams?.items ?? []).map(({ name }) => el("option", { value: name }, name)));
    element.hidden = control.length === 1;
  }, () => {});
  return { element, value: () => control.value || undefined };
}

/** @param {View} view */
export function users(view) {
  const change = (asked) => attempt(async () => {
    const { warnings } = await asked;
    view.reload();
    return warnings?.join("; ");
  });
  const form = (label, fields, put) => el("form.filters", { "aria-label": label, onsubmit: submitted(async ({ target }) => {
    if (await change(put(...Object.keys(fields).map((name) => target.elements[name].value.trim())))) target.reset();
  }) }, Object.entries(fields).map(([name, props]) => field(name, el("input", { name, autocomplete: "off", ...props }))), el("button", label));
  const remove = (name) => async () => await ask(`Remove the team ${name}? Its members lose access to each other's jobs.`, "Remove")
    && change(request("DELETE", `teams/${name}`).then((answer) => answer.json()));

  view.keep(async () => {
    const [teams, people] = await Promise.all([view.get("teams"), may("admin") && ifAllowed(all("users", view.signal))]);
    view.show(heading("Cluster", "Users and teams"),
      section("Teams", teams.items.length ? teamTable(teams.items, remove)
        : empty("There are no teams.", "Members share jobs, secrets and workers: ", code("hodei-node team put web --member ana")),
      may("admin") && form("Set the members", { team: { required: true }, members: { required: true, placeholder: "ana, ci" } },
        (team, members) => send("PUT", `teams/${encodeURIComponent(team)}`, { members: members.split(/[\s,]+/).filter(Boolean) }))),
      people && section("Users", userTable(people),
        form("Set the account", { user: { required: true }, account: { placeholder: "none" } },
          (user, account) => send("PUT", `users/${encodeURIComponent(user)}/account`, { account: account || null }))));
  }, null);
}

const teamTable = (/** @type {Schema<"Team">[]} */ teams, remove) => table("Teams", [["Team"], ["Members", "main"], [el("span.hidden", "Actions")]],
  teams.map(({ name, members }) => ({ key: name, cells: [
    name, members.map(userName).join(", ") || "nobody", may("admin") && button("Remove", remove(name), { class: "small", "aria-label": `Remove ${name}` }),
  ] })));

const userTable = (/** @type {Schema<"User">[]} */ people) => table("Users",
  [["User", "main"], ["Role"], ["Unix account"], ["Teams"], ["Keys", "num wide"], ["Enrolled", "num wide"]],
  people.map((user) => ({ key: user.id, cells: [
    userName(user), user.revoked_at ? "revoked" : user.role, user.account ?? "–", user.teams.join(", ") || "–", count(user.keys), ago(user.enrolled_at),
  ] })));
