// Teams, and for administrators the users with their accounts and addresses.

import {
  actionsColumn,
  ago,
  all,
  askingButton,
  code,
  count,
  el,
  empty,
  field,
  head,
  ifAllowed,
  input,
  may,
  rowForm,
  section,
  select,
  send,
  short,
  table,
} from "../lib/all.js";

export const userName = ({ name, id, role = "user" }) => name ?? `${role} ${short(id)}`;

/** A choice of the team for new work, and a function that reads it. It is hidden while there are no teams. @param {View} view */
export function teamField(view, onchange = () => {}) {
  const control = select([["", "none"]], "", { name: "team", onchange });
  const element = field("team", control, { hidden: true });
  view.optional("teams").then(
    (teams) => {
      control.append(...(teams?.items ?? []).map(({ name }) => el("option", { value: name }, name)));
      element.hidden = control.length === 1;
    },
    () => {},
  );
  return { element, value: () => control.value || undefined };
}

export const NOTIFY_TEXTS = { always: "at the end", failure: "on failure" };

/** Like `teamField`, for a pipeline's notification. It is hidden unless the cluster sends any. @param {View} view */
export function notifyField(view) {
  const control = select([["", "as in the file"], ...Object.entries(NOTIFY_TEXTS)], "", { name: "notify" });
  const element = field("notify me", control, { hidden: true });
  view.get("cluster").then(
    (cluster) => (element.hidden = !cluster.can_notify),
    () => {},
  );
  return { element, value: () => control.value || undefined };
}

/** @param {View} view */
export function users(view) {
  const change = async (method, path, body) => {
    const { warnings } = await send(method, path, body);
    view.reload();
    return warnings?.join("; ");
  };
  const remove = (name) =>
    askingButton(
      "Remove",
      `Remove the team ${name}? Its members lose access to each other's jobs.`,
      () => change("DELETE", `teams/${name}`),
      name,
    );

  view.keep(async () => {
    const [teams, people] = await Promise.all([view.get("teams"), may("admin") && ifAllowed(all("users", view.signal))]);
    view.show(
      head("Users and teams"),
      section(
        "Teams",
        teams.items.length
          ? teamTable(teams.items, remove)
          : empty("There are no teams.", "Members share jobs, secrets and workers: ", code("hodei-node team put web --member ana")),
        may("admin") &&
          rowForm(
            "Set the members",
            "Set the members",
            ({ team, members }) => change("PUT", `teams/${encodeURIComponent(team)}`, { members: members.split(/[\s,]+/).filter(Boolean) }),
            input("team", "team", { required: true }),
            input("members", "members", { required: true, placeholder: "ana, ci" }),
          ),
      ),
      people &&
        section(
          "Users",
          userTable(people),
          rowForm(
            "Set the account",
            "Set the account",
            ({ user, account }) => change("PUT", `users/${encodeURIComponent(user)}/account`, { account: account || null }),
            input("user", "user", { required: true }),
            input("account", "account", { placeholder: "none" }),
          ),
          rowForm(
            "Set the email address",
            "Set the email address",
            ({ user, email }) => change("PUT", `users/${encodeURIComponent(user)}/email`, { email: email || null }),
            input("user", "user", { required: true }),
            input("email", "email", { placeholder: "none" }),
          ),
        ),
    );
  }, null);
}

const teamTable = (/** @type {Schema<"Team">[]} */ teams, remove) =>
  table("Teams", ["Team", "Members.main", actionsColumn()], teams, "name", ({ name, members }) => [
    name,
    members.map(userName).join(", ") || "nobody",
    may("admin") && remove(name),
  ]);

const userTable = (/** @type {Schema<"User">[]} */ people) =>
  table(
    "Users",
    ["User.main", "Role", "Unix account", "Email.optional", "Teams", "Keys.num.wide", "Enrolled.num.wide"],
    people,
    "id",
    (user) => [
      userName(user),
      user.revoked_at ? "revoked" : user.role,
      user.account ?? "–",
      user.email,
      user.teams.join(", ") || "–",
      count(user.keys),
      ago(user.enrolled_at),
    ],
  );
