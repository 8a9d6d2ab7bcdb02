// Schedules: jobs and pipelines that start again and again.

import {
  ago,
  ask,
  askingButton,
  attempt,
  button,
  code,
  el,
  empty,
  exact,
  facts,
  field,
  filters,
  head,
  heading,
  input,
  link,
  may,
  mayRunSchedule,
  now,
  plural,
  post,
  privateTo,
  request,
  route,
  scheduleTakeover,
  section,
  select,
  send,
  show,
  status,
  submitted,
  table,
  textarea,
  who,
  words,
} from "../lib/all.js";
import { wrong } from "./submit.js";
import { isListed, paramFields, paramLines } from "./templates.js";
import { teamField } from "./users.js";

const EXAMPLE = `name = "backup"
run = "./backup.sh"
`;
const OVERLAP = { skip: "skip the new run", replace: "cancel the last run", allow: "let both run" };
const MISSED = { latest: "start the latest one late", none: "skip them" };
const TROUBLES = { failed: "Last run failed", refused: "Refused", overdue: "Overdue", blocked: "Blocked", owner_revoked: "Owner revoked" };
const HOUR = 3_600_000;
const RESULTS = { missed: "missed", overlapped: "skipped, because the last run had not ended", refused: "refused" };

/** @param {Schema<"Schedule">} schedule */
function state({ paused, health }) {
  if (TROUBLES[health]) return status("TROUBLE", TROUBLES[health]);
  return paused ? status("HELD", "Paused") : status("WORKING", "Active");
}

/** @param {Schema<"ScheduleRun"> | undefined} run */
function result(run) {
  if (!run) return "–";
  if (run.id) return link(run.result === "pipeline" ? "pipelines" : "jobs", run.id);
  return RESULTS[run.result] ?? words(run.result);
}

/** @param {Schema<"ScheduleRun">} run */
function outcome({ outcome, missed_since }) {
  return [outcome ? words(outcome) : "–", missed_since && el("small", `missed since ${exact(missed_since)}`)];
}

/** What its form shows of a schedule. @param {Schema<"Schedule">} schedule */
const terms = ({ cron, timezone, missed, overlap, expect_success_within_ms, work }) =>
  JSON.stringify([cron, timezone, missed, overlap, expect_success_within_ms, work]);

/** @param {View} view */
export function schedules(view) {
  const add = may("user") && form(view, null);
  view.keep(async () => {
    const { items } = await view.get("schedules");
    view.show(
      head("Schedules"),
      items.length
        ? table(
            "Schedules",
            ["Status.state", "Schedule.main", "Next run.num", "Last run.num.wide", "Started.wide", "Last success.num.wide"],
            items,
            "name",
            (one) => [
              state(one),
              [link("schedules", one.name, one.name, "name"), el("small", `${one.cron} ${one.timezone}`)],
              ago(one.next_at),
              ago(one.runs[0]?.at),
              result(one.runs[0]),
              ago(one.last_success?.at),
            ],
          )
        : empty("There are no schedules yet.", "A schedule starts a job or a pipeline again and again, for example each night."),
      add && el("details.panel.run", el("summary", "Add a schedule"), el("div", { mount: add })),
    );
  }, "schedule");
}

/** @param {View} view */
export function schedule(view) {
  const name = view.path[1];
  /** @type {HTMLFormElement | null} */
  let change = null;
  let shown = "";
  // Until there is an answer, "Run now" asks for the same run.
  let due = 0;
  view.keep(async () => {
    const found = await view.get(`schedules/${name}`);
    const { work } = found;
    const mayChange = may("user") && !found.redacted;
    const runs = [...found.runs, ...found.live_runs.filter((live) => found.runs.every((run) => run.id !== live.id))];
    if (shown !== terms(found) && !change?.dataset?.touched) [shown, change] = [terms(found), mayChange ? form(view, found) : null];
    const then = (word, sent) =>
      button(word, () =>
        attempt(async () => {
          await sent();
          view.reload();
        }),
      );
    const runNow = then("Run now", async () => {
      if (!(await mayRunSchedule(found))) return;

      await send("POST", `schedules/${name}/run?at_ms=${(due ||= Math.round(now()))}`, {}).catch((failure) => {
        if (failure.status && failure.status < 500) due = 0;
        throw failure;
      });
      due = 0;
    });
    const pause = found.paused
      ? then("Resume", () => post(`schedules/${name}/resume`))
      : then("Pause", () => post(`schedules/${name}/pause`));
    const remove = askingButton("Remove", `Remove the schedule ${name}? Its current runs continue.`, async () => {
      await request("DELETE", `schedules/${name}`);
      route.go("schedules");
    });
    view.show(
      heading("Schedules", name, state(found), mayChange && [runNow, found.health !== "owner_revoked" && pause, remove]),
      found.redacted && privateTo(who(found, "owner"), found.team, "file and parameters"),
      found.problem && el("p", { role: "alert" }, `Its newest run was refused: ${found.problem}`),
      found.failure && el("p", { role: "alert" }, `Its last run failed: ${found.failure}`),
      ...found.warnings.map((warning) => el("p", { role: "alert" }, warning)),
      facts([
        ["Times", [code(found.cron), " ", found.timezone]],
        ["Next run", found.next_at ? [ago(found.next_at), ` (${exact(found.next_at)})`] : found.paused ? "paused" : "never"],
        ["Last success", ago(found.last_success?.at)],
        ["Starts", work?.template ? link("templates", work.template, work.template) : work && "a file"],
        ["Sent files", work?.bundles?.length ? plural(work.bundles.length, "upload") : null],
        ["If the last run has not ended", OVERLAP[found.overlap]],
        ["If runs were missed", MISSED[found.missed]],
        ["Owner", who(found, "owner")],
        ["Team", found.team],
      ]),
      runs.length
        ? table("Runs", ["Due.num", "Started.main", "Outcome"], runs, "at", (run) => [
            [exact(run.due ?? run.at), run.due && el("small", `started ${exact(run.at)}`)],
            result(run),
            outcome(run),
          ])
        : empty("It has not been due yet."),
      change && section("Change it", el("div.panel.run", { mount: change })),
    );
  }, "schedule");
}

/**
 * Asks before saving replaces a definition that the user has not seen, or changes the owner. `known` is the schedule in the form.
 * @param {View} view @param {Schema<"Schedule"> | null} known
 */
async function maySave(view, name, known) {
  const present = await view.optional(`schedules/${encodeURIComponent(name)}`);
  if (!present) return !known || ask(`The schedule ${name} was removed while you were editing it. Create it again?`, "Save", "Close");

  const takeover = scheduleTakeover(present);
  const verb = known ? "Save" : "Replace";
  const warnings = [
    !known && "It exists already.",
    known && terms(present) !== terms(known) && "It was changed while you were editing it.",
    takeover,
  ].filter(Boolean);
  return !warnings.length || ask([`${verb} the schedule ${name}?`, ...warnings].join(" "), takeover ? `${verb} and take it over` : verb);
}

/** Adds a schedule, or replaces one. @param {View} view @param {Schema<"Schedule"> | null} known */
function form(view, known) {
  const work = known?.work;
  const said = el("div", { role: "status" });
  const times = el("p.quiet", { role: "status" });
  const started = el("div");
  const file = textarea({ "aria-label": "Job file or pipeline file", value: work?.file || EXAMPLE });
  let timer = 0;
  let edits = 0;
  let params = paramLines(work?.params);

  const choose = async (template, given) => {
    const found = template ? await view.optional(`templates/${template}`) : null;
    params = found ? paramFields(found.params, given) : paramLines(given);
    started.replaceChildren(...(template ? [] : [file]), params.element);
  };
  const template = select(
    [["", "a file"], ...(work?.template ? [[work.template, `the template ${work.template}`]] : [])],
    work?.template ?? "",
    { name: "template", onchange: () => attempt(() => choose(template.value)) },
  );

  const save = async () => {
    const fields = /** @type {any} */ (Object.fromEntries(new FormData(element)));
    const { cron, timezone, missed, overlap, template, hours, team } = fields;
    const name = known?.name ?? fields.name.trim();
    const path = `schedules/${encodeURIComponent(name)}`;
    const expect_success_within_ms = Math.round(Number(hours) * HOUR) || null;
    const savedEdits = edits;

    try {
      const what = { ...(template ? { template } : { file: file.value }), params: params.values(), bundles: work?.bundles };
      if (!(await maySave(view, name, known))) return;
      await send("PUT", path, { cron, timezone, missed, overlap, expect_success_within_ms, team: team || undefined, ...what });
    } catch (failure) {
      return show(said, wrong(failure, file.value));
    }

    show(said);
    if (!known) return route.go(path);

    // The page replaces an untouched form with a new one. If the user has typed since the click, this form stays.
    if (edits === savedEdits) delete element.dataset.touched;
    else known = (await view.optional(`schedules/${encodeURIComponent(name)}`).catch(() => null)) ?? known;
    view.reload();
  };

  const element = /** @type {HTMLFormElement} */ (
    el(
      "form",
      {
        onsubmit: submitted(save),
        oninput: (event) => {
          edits++;
          element.dataset.touched = "yes";
          clearTimeout(timer);
          if (["cron", "timezone"].includes(event.target.name)) timer = setTimeout(test, 250);
        },
      },
      filters(
        !known && input("name", "name", { required: true }),
        input("minute, hour, day, month, weekday", "cron", { required: true, value: known?.cron ?? "30 2 * * *" }),
        input("time zone", "timezone", { value: known?.timezone ?? "UTC" }),
        field("starts", template),
        !known && teamField(view).element,
        field("if the last run has not ended", select(Object.entries(OVERLAP), known?.overlap ?? "skip", { name: "overlap" })),
        field("if runs were missed", select(Object.entries(MISSED), known?.missed ?? "latest", { name: "missed" })),
        input("expect a success within (hours)", "hours", {
          type: "number",
          min: "0",
          step: "any",
          value: String((known?.expect_success_within_ms ?? 0) / HOUR || ""),
        }),
      ),
      times,
      started,
      el("div.actions", el("button.primary", known ? "Save" : "Add")),
      said,
    )
  );

  const test = async () => {
    const { cron, timezone } = /** @type {any} */ (element.elements);
    const found = await send("POST", "schedules/test", { cron: cron.value, timezone: timezone.value, count: 3 }).catch(
      (failure) => failure,
    );
    const next = found.items?.map(
      ({ local, shifted }) => local.slice(0, 16).replace("T", " ") + (shifted ? " (the clock skips the time before)" : ""),
    );
    show(times, found.issue ? `${found.field}: ${found.issue}` : next ? `Next: ${next.join(", ") || "never"}` : found.message);
  };
  attempt(async () => {
    test();
    await choose(work?.template, work?.params);
    const names = (await view.get("templates")).items
      .filter(isListed)
      .map((one) => one.name)
      .filter((name) => name !== work?.template);
    template.append(...names.map((name) => el("option", { value: name }, `the template ${name}`)));
  });
  return element;
}
