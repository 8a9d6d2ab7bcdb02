// Asks for an API key and then shows the page that was asked for.

import { command, el, request, session, submitted } from "../lib/all.js";

/** @param {View} view */
export function signIn(view) {
  const draw = (problem = "") =>
    view.show(
      el(
        "form.sign-in.panel",
        { onsubmit: submitted(enter) },
        el("h1", "Sign in"),
        el("label", { for: "key" }, "API key"),
        el("input", {
          id: "key",
          type: "password",
          name: "key",
          autocomplete: "current-password",
          required: true,
          autofocus: true,
          "aria-describedby": "problem",
        }),
        el("p", { id: "problem", class: "problem", role: "alert" }, problem),
        el("button.primary", "Sign in"),
        el("p.quiet", "Create a key on a machine where you are enrolled. An administrator needs --scope admin:"),
        command("hodei-node key create --name browser --scope user --ttl 30d"),
        el("p.quiet", "Or let the command line open this page without a key:"),
        command("hodei-node ui"),
      ),
    );

  async function enter(event) {
    const key = event.target.elements.key.value.trim();
    try {
      await request("GET", "queue", { headers: { Authorization: `Bearer ${key}` } });
      session.signIn(key);
    } catch (failure) {
      draw(failure.status === 401 ? "This key is not valid. It may have been revoked or have expired." : failure.message);
    }
  }

  view.title("Sign in");
  draw();
  document.getElementById("key")?.focus();
}
