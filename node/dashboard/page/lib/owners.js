// The questions that the dashboard asks before an action makes the caller the owner of another user's work.
// Each function resolves to true if the action may proceed.

import { get } from "./api.js";
import { who } from "./format.js";
import { ask } from "./parts.js";
import { caller } from "./session.js";

const isAdministrator = (party) => party.startsWith("admin/");

const OWNERSHIP = "It then runs under your account and with your rights.";

/** What saving a schedule does to its owner; null if the caller owns it already. @param {Schema<"Schedule">} schedule */
export const scheduleTakeover = (schedule) =>
  schedule.owner === caller.id ? null : `It belongs to ${who(schedule, "owner")}, and saving makes you its owner. ${OWNERSHIP}`;

/**
 * What a new version may do to a template's owner; null if it does nothing. The caller replaces an owner who has left the template's
 * team. The API does not name the owner, so each author counts as one.
 * @param {Schema<"TemplateFile">} template
 */
export async function templateTakeover({ team, versions }) {
  if (!team) return null;

  const members = (await get("teams")).items.find(({ name }) => name === team)?.members ?? [];
  const isInTeam = (party) => isAdministrator(party) || members.some(({ id }) => party.endsWith(id));
  const former = versions.findLast(({ by }) => by && by !== caller.id && !isInTeam(by));
  return former ? `Its author ${who(former, "by")} has left the team ${team}, so saving can make you its owner.` : null;
}

/** Asks about new runs of the work of `owners`. A run belongs to its caller, unless the rights are private. @param {string[]} owners */
async function mayRunAsCaller(owners, verb) {
  if (!owners.length || (await get("cluster")).rights === "private") return true;

  const names = new Intl.ListFormat("en").format(new Set(owners));
  return ask(`This work belongs to ${names}, but the new run will belong to you. ${OWNERSHIP}`, `${verb} as me`, "Close");
}

/** A job with a captured environment keeps its owner. @param {Job[]} jobs */
export function mayRerunJobs(jobs, verb) {
  const foreign = jobs.filter((job) => job.submitted_by !== caller.id && !job.spec?.captured_env?.length);
  return mayRunAsCaller(
    foreign.map((job) => who(job, "submitted_by")),
    verb,
  );
}

/** @param {Schema<"Pipeline">} pipeline */
export const mayRetryPipeline = (pipeline) =>
  mayRunAsCaller(pipeline.created_by === caller.id ? [] : [who(pipeline, "created_by")], "Retry");

/** A user's schedule never runs as an administrator. @param {Schema<"Schedule">} schedule */
export function mayRunSchedule(schedule) {
  const keepsOwner = schedule.owner === caller.id || (isAdministrator(caller.id) && !isAdministrator(schedule.owner ?? ""));
  return mayRunAsCaller(keepsOwner ? [] : [who(schedule, "owner")], "Run");
}
