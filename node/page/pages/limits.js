// Limits: how many jobs of a group run at once, and which part of the workers a queue, a team or a user gets.

import { ask, attempt, button, code, count, el, empty, field, head, may, request, send, submitted, table } from "../lib/all.js";

/** @param {View} view */
export function limits(view) {
  const remove = (name) => async () => await ask(`Remove the limit ${name}?`, "Remove") && attempt(async () => {
    await request("DELETE", `limits/${name}`);
    view.reload();
  });
  const put = submitted(async (event) => {
    const form = event.target;
    const [name, running, weight] = ["name", "running", "weight"].map((field) => form.elements[field].value.trim());
    const done = await attempt(async () => {
      await send("PUT", `limits/${encodeURIComponent(name)}`, { ...(running && { running: Number(running) }), ...(weight && { weight: Number(weight) }) });
      view.reload();
    });
    if (done) form.reset();
  });
  view.keep(async () => {
    const { items } = await view.get("limits");
    view.show(head("Limits"),
      items.length ? table("Limits", [["Limit", "main"], ["Run now", "num"], ["At most", "num"], ["Weight", "num"], [el("span.hidden", "Actions")]], items.map((one) => ({
        key: one.name, cells: [one.user_name ? `user:${one.user_name}` : one.name, count(one.now), one.running === null ? "any number" : count(one.running), count(one.weight),
          may(/^(queue|team|user):/.test(one.name) ? "admin" : "user") && button("Remove", remove(one.name), { class: "small", "aria-label": `Remove ${one.name}` })],
      }))) : empty("No limits are set.", "Jobs that name a limit run one at a time until somebody sets it: ", code("hodei-node job submit --limit deploy")),
      may("user") && el("form.filters", { "aria-label": "Set a limit", onsubmit: put },
        field("limit", el("input", { name: "name", required: true, autocomplete: "off", placeholder: may("admin") ? "deploy, queue:ci" : "deploy" })),
        field("jobs at once", el("input", { name: "running", type: "number", min: 0 })),
        field("weight", el("input", { name: "weight", type: "number", min: 1, max: 1000 }), { hidden: !may("admin") }),
        el("button", "Set")));
  }, "");
}
