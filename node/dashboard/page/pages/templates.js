// Templates: pipeline files with a name and versions, which run with values of their parameters.

import {
  ago,
  ask,
  askingButton,
  el,
  empty,
  field,
  filters,
  head,
  heading,
  ifAllowed,
  input,
  link,
  may,
  post,
  privateTo,
  route,
  section,
  select,
  send,
  show,
  submitted,
  table,
  templateTakeover,
  textarea,
  who,
} from "../lib/all.js";
import { pairs } from "../lib/command-line.js";
import { wrong } from "./submit.js";
import { notifyField, teamField } from "./users.js";

export const EXAMPLE = `name = "release"
params.channel = {type = "string", one_of = ["beta", "stable"], default = "beta", description = "Who gets it"}

[jobs.build]
run = "make"

[jobs.publish]
depends_on = ["build"]
env.CHANNEL = "\${params.channel}"
run = 'publish "$CHANNEL"'
`;
const HINTS = { duration: "10m", size: "4GiB" };
// Parameters have names of their own beside the other fields of a form.
const PREFIX = "param.";

/** The forge bridge's records are hidden. @param {Schema<"Template">} template */
export const isListed = (template) => !template.name.startsWith(".forge.");

/**
 * Fields for parameters, and a function that reads them. A field that nobody has changed keeps what was `given`, or else stays
 * with the file's default. @param {Schema<"TemplateParam">[]} params @param {Record<string, string>} given
 */
export function paramFields(params, given = {}) {
  const fields = params.map(({ name, type, description, default: usual, one_of: some }) => {
    const props = { name: PREFIX + name, required: usual === null && type !== "string" };
    const value = given[name] ?? usual ?? "";
    const choices = type === "bool" ? ["true", "false"] : some;
    const options = choices.map((one) => [one, one]);
    if (usual === null && !choices.includes("")) options.unshift(["", "–"]);
    const control = choices.length
      ? select(options, value, props)
      : value.includes("\n")
        ? el("textarea", { ...props, value, rows: 3 })
        : el("input", { ...props, value, type: type === "int" ? "number" : "text", placeholder: HINTS[type] });
    const first = control.value;
    const mayBeEmpty = choices.length ? choices.includes("") : type === "string" && (first !== "" || usual !== null);
    const read = () =>
      control.value === first && (usual !== null || name in given) ? given[name] : control.value || (mayBeEmpty ? "" : undefined);
    return { name, read, element: field([el("strong", name), " ", description], control) };
  });
  return {
    element: el(
      "div.params",
      fields.map(({ element }) => element),
    ),
    values: () => Object.fromEntries(fields.map(({ name, read }) => [name, read()])),
  };
}

/** A field for parameters that no template describes, and a function that reads it or throws. @param {Record<string, string>} given */
export function paramLines(given = {}) {
  const control = textarea({ placeholder: "channel=stable", value: pairs(given).join("\n") });
  const first = control.value;
  const pair = (line) => {
    const [name, value] = line.split(/=(.*)/);
    if (value === undefined) throw Object.assign(new Error("expected name=value"), { field: line });
    return [name.trim(), value];
  };
  return {
    element: field("Parameters, one a line", control, { class: "pairs" }),
    values: () =>
      control.value === first
        ? given
        : Object.fromEntries(
            control.value
              .split("\n")
              .filter((line) => line.trim())
              .map(pair),
          ),
  };
}

/** Asks before a new version replaces a template that the user meant to add, or may change its owner. @param {View} view */
async function maySave(view, name, { isNew }) {
  const present = await ifAllowed(view.optional(`templates/${encodeURIComponent(name)}`));
  if (!present) return true;

  const takeover = await templateTakeover(present);
  if (isNew) return ask(`The template ${name} exists already. Replace it with a new version? ${takeover ?? ""}`, "Replace");
  return !takeover || ask(`Save a new version of ${name}? ${takeover}`, "Save");
}

/** @param {View} view */
export function templates(view) {
  const form = editor(view, null, EXAMPLE, (name) => route.go(`templates/${name}`));
  view.keep(async () => {
    const items = (await view.get("templates")).items.filter(isListed);
    view.show(
      head("Templates"),
      items.length
        ? table("Templates", ["Template.main", "Version.num", "Since.num", "By.wide"], items, "name", (one) => [
            [link("templates", one.name, one.name, "name"), one.team && el("small", `team ${one.team}`)],
            one.version,
            ago(one.at),
            who(one, "by"),
          ])
        : empty("There are no templates yet.", "A template is a pipeline file that everybody can run by its name."),
      may("user") && el("details.panel.run", el("summary", "Add a template"), el("div", { mount: form })),
    );
  }, "template");
}

/** @param {View} view */
export function template(view) {
  const [name] = view.path[1].split("@");
  const said = el("div", { role: "status" });
  let shown = "";
  let form = null;
  /** @type {HTMLFormElement | null} */
  let file = null;
  /** @type {ReturnType<typeof paramFields>} */
  let params;
  let stored = "";
  view.keep(async () => {
    const found = await ifAllowed(view.get(`templates/${view.path[1]}`));
    if (!found) return view.show(heading("Templates", name), privateTo("its owner and its team", null, "file"));
    const version = `${name}@${found.version}`;
    view.title(version);
    // Keep the user's input when another version appears.
    if (shown !== version) {
      shown = version;
      const typed = file?.querySelector("textarea")?.value ?? stored;
      file = editor(view, name, typed === stored ? found.file : typed, () => route.go(`templates/${name}`), view.reload);
      stored = found.file.replace(/\r\n?/g, "\n");
      params = paramFields(found.params, params?.values());
      const team = found.team ? null : teamField(view);
      const notify = notifyField(view);
      // Only a run that names no version is checked against the secrets that the version's author may use.
      const request = () => ({ template: view.path[1], params: params.values(), team: team?.value(), notify: notify.value() });
      form = el(
        "form",
        {
          onsubmit: submitted(() =>
            post("pipelines/run", request()).then(
              ({ id }) => route.go(`pipelines/${id}`),
              (failure) => show(said, wrong(failure, "")),
            ),
          ),
        },
        params.element,
        filters(team?.element, notify.element),
        el("button.primary", "Run"),
        said,
      );
    }
    const remove = askingButton("Remove", `Remove ${name} with all of its versions?`, async () => {
      const { warnings } = await send("DELETE", `templates/${name}`);
      route.go("templates");
      return warnings?.join("; ");
    });
    view.show(
      heading("Templates", version, found.team && el("span.quiet", `team ${found.team}`), may("user") && remove),
      may("user") && el("section.panel", { "aria-label": "Run" }, el("div", { mount: form })),
      section("File", el("div", { mount: file })),
      section(
        "Versions",
        table("Versions", ["Version.main", "Since.num", "By.wide"], found.versions, "version", (one) => [
          link("templates", `${name}@${one.version}`, one.version, "name"),
          ago(one.at),
          who(one, "by"),
        ]),
      ),
    );
  }, "template");
}

/** A file that can be stored as a new version. Without a name, one has to be given. */
function editor(view, name, text, done, reload = () => {}) {
  const said = el("div", { role: "status" });
  const file = textarea({ "aria-label": "Pipeline file", readonly: !may("user"), value: text });

  const save = async ({ target: { elements } }) => {
    const chosen = name ?? elements.name.value.trim();
    const body = { file: file.value, team: elements.team?.value || undefined };
    try {
      if (!(await maySave(view, chosen, { isNew: name === null }))) return;

      const { version, existing } = await send("PUT", `templates/${encodeURIComponent(chosen)}`, body);
      show(said, existing && el("p.quiet", `Version ${version} has this text.`));
      done(chosen);
      reload();
    } catch (failure) {
      show(said, wrong(failure, file.value));
    }
  };

  return el(
    "form",
    { onsubmit: submitted(save) },
    name === null && filters(input("Name", "name", { required: true }), teamField(view).element),
    file,
    may("user") && el("div.actions", el("button", name === null ? "Add" : "Save as a new version")),
    said,
  );
}
