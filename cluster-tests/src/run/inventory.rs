//! Finds the resources of attempts on this machine: processes, watchdogs, guardians, directories and cgroups.

use std::{collections::BTreeSet, fs, path::Path};

use crate::{cluster::Agent, history::InventoryItem, processes};

/// The resources of attempts on these agents, and the cgroups of the jobs that `is_ours` accepts.
pub(super) fn of(agents: &[Agent], is_ours: impl Fn(&str) -> bool) -> Vec<InventoryItem> {
    let mut all = of_agents(agents);
    all.extend(groups(is_ours));
    all
}

/// The resources of attempts on these agents, and the cgroups of their jobs.
pub(super) fn of_running(agents: &[Agent]) -> Vec<InventoryItem> {
    let mut all = of_agents(agents);
    let jobs: BTreeSet<String> =
        all.iter().filter_map(|found| Some(found.owner.split_once('/')?.0.to_owned())).collect();
    all.extend(groups(|job| jobs.contains(job)));
    all
}

fn found(what: &str, id: String, owner: String) -> InventoryItem {
    InventoryItem { what: what.to_owned(), id, owner }
}

fn of_agents(agents: &[Agent]) -> Vec<InventoryItem> {
    let owned = processes::all().into_iter().filter_map(|pid| Some((pid, owner(pid, agents)?)));
    let processes = owned.map(|(pid, owner)| found("process", pid.to_string(), owner));
    let names = agents.iter().flat_map(|agent| attempts_below(&agent.data.join("attempts")));
    let directories = names.map(|name| found("directory", name.clone(), attempt_of_directory(&name)));
    processes.chain(agents.iter().flat_map(|agent| watchers(agent, agents))).chain(directories).collect()
}

/// The watchdogs and guardians that supervise an attempt or are orphaned. Idle ones are reused, and are not leftovers.
fn watchers(agent: &Agent, agents: &[Agent]) -> Vec<InventoryItem> {
    let dir = agent.data.join("slots");
    let processes_named = |what: &'static str| {
        processes::named_within(&format!("hodei-{what}"), &dir).into_iter().map(move |pid| (what, pid.as_raw()))
    };
    let all = ["watchdog", "guardian"].into_iter().flat_map(processes_named);
    all.filter_map(|(what, pid)| {
        let owner = attempt_of_descendants(pid, agents).or_else(|| (!has_parent(pid)).then(String::new))?;
        Some(found(what, pid.to_string(), owner))
    })
    .collect()
}

/// The attempt whose processes descend from this process.
fn attempt_of_descendants(pid: i32, agents: &[Agent]) -> Option<String> {
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    let mut children = children.split_ascii_whitespace().filter_map(|child| child.parse().ok());
    children.find_map(|child| owner(child, agents).or_else(|| attempt_of_descendants(child, agents)))
}

/// Whether a watchdog or guardian still has its parent, which is its guardian or its agent.
fn has_parent(pid: i32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap_or_default().trim().to_owned();
    let name = fs::read_to_string(format!("/proc/{parent}/comm")).unwrap_or_default();
    status.is_empty() || ["hodei-agent", "hodei-guardian"].contains(&name.trim_end())
}

/// The attempt that a directory with this name belongs to.
fn attempt_of_directory(directory: &str) -> String {
    directory.rsplit_once('-').map_or_else(|| directory.to_owned(), |(job, attempt)| format!("{job}/{attempt}"))
}

/// The control groups of the jobs that `is_ours` accepts.
fn groups(is_ours: impl Fn(&str) -> bool) -> Vec<InventoryItem> {
    let groups = groups_below(Path::new("/sys/fs/cgroup")).into_iter();
    let ours = groups.filter_map(|group| {
        let (job, attempt) = attempt_of_group(&group).filter(|(job, _)| is_ours(job))?;
        let owner = format!("{job}/{attempt}");
        Some(found("cgroup", group, owner))
    });
    ours.collect()
}

/// The attempt that has started a process, if it runs on one of these agents. A warm process that is frozen has no attempt.
fn owner(pid: i32, agents: &[Agent]) -> Option<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    let variable = |name: &str| {
        let prefix = format!("{name}=");
        let value = environment.split(|&byte| byte == 0).find_map(|var| var.strip_prefix(prefix.as_bytes()));
        value.map(|value| String::from_utf8_lossy(value).into_owned())
    };
    let worker = variable("HODEI_WORKER_ID")?;
    agents.iter().find(|agent| agent.worker == worker)?;
    let owner = format!("{}/{}", variable("HODEI_JOB_ID")?, variable("HODEI_ATTEMPT")?);
    (variable("HODEI_WARM_FD").is_none() || !processes::is_frozen(pid)).then_some(owner)
}

/// The names of the attempts' directories. An agent removes a directory once the cluster has the attempt's result and
/// log.
fn attempts_below(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect()
}

fn groups_below(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    let groups = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let named = groups.flat_map(|group| {
        let mut below = groups_below(&group.path());
        below.extend(group.file_name().into_string());
        below
    });
    named.collect()
}

/// The job and the attempt of a control group, which is named `hodei-<job>-<attempt>-<fence>`.
fn attempt_of_group(group: &str) -> Option<(&str, &str)> {
    let (job_and_attempt, _fence) = group.strip_prefix("hodei-")?.rsplit_once('-')?;
    job_and_attempt.rsplit_once('-')
}
