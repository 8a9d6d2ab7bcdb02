// The frame of every page. A page is a function, which shows itself in a `view` until `view.signal` comes.

import { anchor, ApiError, button, calmly, el, empty, follow, get, liveState, navLink, optional, route, session, show } from "./lib/all.js";
import { help, keys } from "./lib/keys.js";
import { audit } from "./pages/audit.js";
import { cluster } from "./pages/cluster.js";
import { events } from "./pages/events.js";
import { job } from "./pages/job.js";
import { jobs } from "./pages/jobs.js";
import { limits } from "./pages/limits.js";
import { logs } from "./pages/logs.js";
import { overview } from "./pages/overview.js";
import { pipeline, pipelines } from "./pages/pipelines.js";
import { schedule, schedules } from "./pages/schedules.js";
import { security } from "./pages/security.js";
import { signIn } from "./pages/sign-in.js";
import { submit } from "./pages/submit.js";
import { template, templates } from "./pages/templates.js";
import { timeline } from "./pages/timeline.js";
import { usage } from "./pages/usage.js";
import { users } from "./pages/users.js";
import { worker, workers } from "./pages/workers.js";

// Path → title, page, and the page of one thing below it.
const PAGES = {
  "": ["Overview", overview],
  jobs: ["Jobs", jobs, job],
  pipelines: ["Pipelines", pipelines, pipeline],
  templates: ["Templates", templates, template],
  schedules: ["Schedules", schedules, schedule],
  limits: ["Limits", limits],
  usage: ["Usage", usage],
  logs: ["Output", logs],
  workers: ["Workers", workers, worker],
  timeline: ["Timeline", timeline],
  events: ["Events", events],
  cluster: ["Cluster", cluster],
  users: ["Users and teams", users],
  security: ["CAs and secrets", security],
  audit: ["Audit log", audit],
  submit: ["Submit", submit],
};
// A tab of the header leads to the first page of its group. The lists of a group have a second row of tabs.
const GROUPS = {
  Overview: [""],
  Jobs: ["jobs", "pipelines", "templates", "schedules", "logs"],
  Resources: ["workers", "timeline", "limits", "usage"],
  Cluster: ["cluster", "events", "users", "security", "audit"],
  Submit: ["submit"],
};
const NEEDED_RIGHTS = { submit: "user", audit: "admin" };

const top = /** @type {HTMLElement} */ (document.getElementById("top"));
const group = /** @type {HTMLElement} */ (document.getElementById("group"));
const content = /** @type {HTMLElement} */ (document.getElementById("content"));

let leave = new AbortController();
/** @type {string | null} */
let shownPath = null;

function navigate() {
  leave.abort();
  leave = new AbortController();
  const { path, query } = route.current();
  const [title, list, one] = PAGES[path[0] ?? ""] ?? [];
  const page = session.key() === null ? signIn : path.length > 1 ? one : list;
  const place = path.join("/");
  frame();
  if (place !== shownPath) {
    content.replaceChildren();
    scrollTo(0, 0);
    // The next press of Tab begins in the new page.
    if (shownPath !== null) content.focus({ preventScroll: true });
    shownPath = place;
  }
  document.title = title ? `${title} · Hodei` : "Hodei";
  if (page) page(view(path, query, leave.signal));
  else show(content, empty("There is no such page.", anchor("#/", "Go to the overview")));
}

/** @returns {View} */
function view(path, query, signal) {
  const self = {
    path,
    query,
    signal,
    get: /** @type {Get} */ ((path, query) => get(path, query, signal)),
    optional: /** @type {Optional} */ ((path, query) => optional(path, query, signal)),
    show: (...children) => signal.aborted || show(content, ...children),
    reload() {},
    title: (title) => signal.aborted || (document.title = `${title} · Hodei`),
    // Loads now, and after each event that the page is about.
    async keep(load, about = null) {
      let loaded = false;
      const safely = async () => {
        try {
          await load();
          loaded = true;
          trouble(null);
        } catch (failure) {
          if (signal.aborted || failure.status === 401) return;
          if (!(failure instanceof ApiError)) throw failure;
          if (loaded || failure.status === 0 || failure.status >= 500) trouble(failure);
          else self.show(empty(failure.status === 404 ? "There is no such thing here." : "This cannot be shown.", failure.message));
          throw failure;
        }
      };
      const reload = calmly(() => safely().catch(() => undefined), 1000);
      self.reload = reload;
      await safely().catch(() => undefined);
      // Usage, heartbeats and the tasks of arrays change without events.
      let ticks = 0;
      const timer = setInterval(() => {
        const due = ++ticks % 5 === 0 || content.querySelector(".moving");
        if (due && !document.hidden) reload();
      }, 2000);
      signal.addEventListener("abort", () => clearInterval(timer));
      if (about !== null) {
        const events = () => `events/stream${about && `?kind=${about}`}`;
        await follow({ path: events, signal, onMessage: reload, poll: safely, wakesOnly: true });
      }
    },
  };
  return self;
}

function trouble(failure) {
  const shown = document.getElementById("trouble");
  if (!failure) return shown?.remove();
  const text =
    failure.code === "NO_QUORUM"
      ? "Most nodes of the cluster do not answer, so nothing can be changed. Trying again."
      : `${failure.message} Trying again.`;
  if (shown) shown.textContent = text;
  else content.before(el("p", { id: "trouble", role: "alert" }, text));
}

const NEWS = {
  live: ["Live", "Changes arrive at once"],
  polling: ["Polling", "Changes arrive within some seconds"],
  offline: ["Offline", "The server does not answer"],
  idle: ["", ""],
};

function frame() {
  const [active = "", below] = route.current().path;
  const [word, title] = NEWS[liveState()];
  const isOffered = (path) => !NEEDED_RIGHTS[path] || session.may(NEEDED_RIGHTS[path]);
  const groupLink = ([name, paths]) =>
    isOffered(paths[0]) && navLink(`#/${paths[0]}`, name, paths.includes(active), name === "Submit" ? "new" : "");
  const pageLink = (path) => isOffered(path) && navLink(`#/${path}`, PAGES[path][0], path === active);
  const siblings = Object.values(GROUPS).find((paths) => paths.includes(active)) ?? [];
  const inside = session.key() !== null;
  show(
    top,
    el("a", { href: "#/", class: "brand" }, el("img", { src: "icon.svg", alt: "", width: 20, height: 20 }), "Hodei"),
    inside && el("nav", { "aria-label": "Pages" }, Object.entries(GROUPS).map(groupLink)),
    inside && el("span", { class: `news ${liveState()}`, title }, word),
    inside && button("Keys", help, { class: "plain wide", title: "Keys that work on every page" }),
    inside && button("Sign out", session.signOut, { class: "plain", title: "Remove the key and your drafts from this browser" }),
  );
  group.hidden = !inside || Boolean(below) || siblings.length < 2;
  show(group, !group.hidden && el("nav.tabs", { "aria-label": "Pages of the group" }, siblings.map(pageLink)));
  // A narrow screen shows only some of the tabs.
  const current = /** @type {HTMLElement | null} */ (group.querySelector("[aria-current]"));
  current?.parentElement?.scrollTo(current.offsetLeft - group.clientWidth / 2, 0);
}

session.start();
addEventListener("hashchange", navigate);
addEventListener("frame", frame);
keys();
navigate();
