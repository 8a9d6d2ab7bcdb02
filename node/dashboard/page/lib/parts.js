// Parts that several pages have in common.

import { el } from "./dom.js";
import { cores, count, size } from "./format.js";
import { ended } from "./status.js";

export const head = (title, beside = null, ...actions) => el("div.head", el("h1", title), beside, el("div.actions", actions));

const part =
  (kind) =>
  (title, ...children) =>
    el("section", { class: kind }, el("h2", title), children);
export const section = part(null);
export const panel = part("panel");

/**
 * A column is a heading with classes, such as "Age.num.wide": `num` aligns numbers, `wide` vanishes on narrow screens, and `optional`
 * if it is empty. `ascending` or `descending` marks the column by which the rows are sorted.
 * The field `key` tells the items apart.
 * @template T @param {T[]} items @param {NoInfer<keyof T> | null} key @param {(item: T) => Child[]} cells
 */
export function table(label, columns, items, key, cells) {
  const rows = items.map(cells);
  const heads = columns.map((column, n) => {
    const [name, ...kinds] = Array.isArray(column) ? column : column.split(".");
    const order = kinds.find((kind) => kind === "ascending" || kind === "descending");
    return { name, order, props: { class: kinds.join(" "), hidden: kinds.includes("optional") && !rows.some((row) => row[n]) } };
  });
  const element = el(
    "table",
    { "aria-label": label },
    el(
      "thead",
      el(
        "tr",
        heads.map(({ name, order, props }) => el("th", { scope: "col", "aria-sort": order, ...props }, name)),
      ),
    ),
    el(
      "tbody",
      rows.map((row, at) =>
        el(
          "tr",
          { key: key ? items[at][key] : at },
          row.map((cell, n) => el("td", heads[n].props, cell)),
        ),
      ),
    ),
  );

  // The keyboard can scroll a wide table only if something in it takes the focus.
  return el("div.scroll", { tabindex: element.querySelector("a, button, input") ? null : 0 }, element);
}

export const actionsColumn = () => [el("span.hidden", "Actions")];

export const code = (text) => el("code", text);

export const anchor = (href, text, kind = "") => el("a", { href, class: kind }, text);

export const navLink = (href, text, isCurrent, kind = "") => el("a", { href, class: kind, "aria-current": isCurrent && "page" }, text);

export const empty = (title, ...hint) => el("div.empty", el("p.strong", title), hint.length ? el("p", hint) : null);

/** Stands in place of the content of a `redacted` object. */
export const privateTo = (owner, team, content) =>
  el("p.lead", el("strong", `Private to ${owner}${team ? ` and the team ${team}` : ""}.`), ` You cannot read its ${content}.`);

export const facts = (pairs) =>
  el(
    "dl.facts",
    pairs
      .filter(([, value]) => (value ?? "") !== "" && value !== false)
      .map(([name, value]) => el("div", { key: name }, el("dt", name), el("dd", value))),
  );

/** In every bar, the filled part is the part that is taken. */
export function takenBar(label, used, total) {
  const part = total > 0 ? Math.min(1, used / total) : 0;
  const values = { "aria-valuemin": 0, "aria-valuemax": total, "aria-valuenow": used };
  return el(
    "span",
    { class: part > 0.9 ? "bar full" : "bar", role: "meter", "aria-label": label, ...values },
    el("i", { vars: { "--part": part } }),
  );
}

const meter = (label, used, total, write = count) =>
  el("div.meter", el("span", label), el("span.num", `${write(used)} of ${write(total)} taken`), takenBar(label, used, total));

export const meters = (used, total) =>
  /** @type {any[]} */ ([
    ["Slots", "slots"],
    ["Cores", "cpu_millis", cores],
    ["Memory", "memory_mb", size],
    ["Disk", "storage_mb", size],
    ["GPUs", "gpu"],
  ]).map(([name, key, write]) => total[key] > 0 && meter(name, used[key], total[key], write));

const TONES = { succeeded: "good", failed: "bad", cancelled: "quiet", running: "busy" };

/** The tasks of an array: a bar, and the same in words. @param {any} job */
export function progress({ status, array: { tasks, succeeded, failed, cancelled, running, open, waiting } }) {
  // Tasks that an ended array has not started never will.
  const over = ended(status) ? open : 0;
  const parts = Object.entries({ succeeded, failed, cancelled: cancelled + over, running, waiting: waiting + open - over }).filter(
    ([, some]) => some,
  );
  const text = parts.map(([state, some]) => `${count(some)} ${state}`).join(", ");
  return el(
    "span",
    { class: running ? "tasks moving" : "tasks", title: text },
    el(
      "span.bar",
      parts.map(([state, some]) => TONES[state] && el("i", { class: TONES[state], vars: { "--part": some / tasks } })),
    ),
    el("small", text),
  );
}

export const heading = (list, title, ...rest) => head([anchor(`#/${list.toLowerCase()}`, list, "up"), " ", title], ...rest);

export const tags = (labels, link) =>
  Object.keys(labels ?? {}).length > 0 &&
  el(
    "span.tags",
    Object.entries(labels).map(([name, value]) => {
      const text = value === "" ? name : `${name}=${value}`;
      return el(link ? "a" : "span", { class: "tag", title: text, href: link?.(name, value) }, text);
    }),
  );

export const startAgent = () => ["Start an agent on a machine: ", code("hodei-agent --server NODE:50051 --token TOKEN")];

export const choice = (label, options, value, change) =>
  el(
    "div.choice",
    { role: "group", "aria-label": label },
    options.map(([word, one]) => button(word, () => change(one), { "aria-pressed": value === null ? null : String(value === one) })),
  );

export const field = (name, control, props = {}) => el("label", props, el("span", name), control);

export const select = (options, value, props) =>
  el(
    "select",
    props,
    options.map(([one, word]) => el("option", { value: one, selected: one === value }, word)),
  );

export const input = (label, name, props = {}) => field(label, el("input", { name, autocomplete: "off", ...props }));

export const textarea = (props) => el("textarea.editor", { spellcheck: "false", ...props });

export const command = (text) =>
  el(
    "div.command",
    el("code", { tabindex: 0 }, text),
    button("Copy", (event) => copy(event.currentTarget, text), { class: "small" }),
  );

async function copy(button, text) {
  const word = button.textContent;
  const done = await navigator.clipboard?.writeText(text).then(
    () => true,
    () => false,
  );
  button.textContent = done ? "Copied" : "Not allowed";
  setTimeout(() => (button.textContent = word), 1200);
}

export function notice(text, tone = "good") {
  const note = el("p", { class: `notice ${tone}` }, text);
  document.getElementById("notices")?.append(note);
  setTimeout(() => note.remove(), tone === "bad" ? 10_000 : 4_000);
}

/** A handler that ignores its event until the last one has been handled. */
const oneAtATime = (run) => async (event) => {
  // The element stays when the page is drawn again.
  const { currentTarget: target } = event;
  if (target.busy) return;
  target.busy = true;
  await Promise.resolve(run(event)).finally(() => (target.busy = false));
};

/** A double click acts once, unless the button `repeats`. */
export const button = (word, run, { repeats = false, ...props } = /** @type {Record<string, any>} */ ({})) =>
  el("button", { type: "button", ...props, onclick: oneAtATime((event) => (repeats || event.detail < 2) && run(event)) }, word);

/** The `onsubmit` of a form that acts once. */
export const submitted = (run) => (event) => {
  event.preventDefault();
  return oneAtATime(run)(event);
};

/** A form in one row. `act` gets the values of its fields by name. */
export function rowForm(label, verb, act, ...fields) {
  const submit = async ({ target: form }) => {
    const values = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value).trim()]));
    const edited = new Set();
    const noteEdit = (event) => edited.add(event.target);

    form.addEventListener("input", noteEdit);
    const isDone = await attempt(() => act(values));
    form.removeEventListener("input", noteEdit);
    if (!isDone) return;

    // Clear the form, but keep what the user has typed while the response was pending.
    const kept = new Map([...edited].map((control) => [control, control.value]));
    form.reset();
    for (const [control, value] of kept) control.value = value;
  };
  return el("form.filters", { "aria-label": label, onsubmit: submitted(submit) }, fields, el("button", verb));
}

/** A button that asks before it acts. In a row of a table, it names its `subject`. */
export const askingButton = (verb, question, act, subject = "") =>
  button(
    verb,
    async () => (await ask(question, verb)) && attempt(act),
    subject ? { class: "small", "aria-label": `${verb} ${subject}` } : {},
  );

export async function attempt(action) {
  try {
    const said = await action();
    if (said) notice(said);
    return true;
  } catch (failure) {
    notice(failure.issue ? `${failure.field}: ${failure.issue}` : failure.message, "bad");
    return false;
  }
}

export function dialog(label, closed, ...children) {
  const element = el(
    "dialog",
    {
      "aria-label": label,
      onclose: () => {
        closed(element.returnValue);
        element.remove();
      },
    },
    children,
  );
  document.body.append(element);
  element.showModal();
}

/** Asks a question with two buttons: `verb` agrees, and `refusal` changes nothing. @returns {Promise<boolean>} */
export const ask = (question, verb, refusal = "Keep it") =>
  new Promise((resolve) =>
    dialog(
      question,
      (value) => resolve(value === "yes"),
      el(
        "form",
        { method: "dialog" },
        el("p", question),
        el("div.actions", el("button", { value: "no" }, refusal), el("button", { value: "yes", class: "danger" }, verb)),
      ),
    ),
  );
