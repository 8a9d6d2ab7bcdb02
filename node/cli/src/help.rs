//! The layout of `--help`: long lists of commands and flags are grouped, and `-h` shows only the common flags.
//!
//! Each command defines its own help texts. This module has the tables that order them, and [`arrange`] applies the
//! tables to clap's command tree. A test fails if a command or a flag is missing from its table.

use clap::{Command, builder::StyledStr};

use crate::output::{terminal_width, wrap};

/// A heading, and the names below it in their order.
pub type Group = (&'static str, &'static [&'static str]);

/// For each command with many subcommands: its path, such as `["job"]`, and the groups of its subcommands.
pub const COMMAND_GROUPS: &[(&[&str], &[Group])] = &[(&[], TOP_LEVEL), (&["job"], JOB_COMMANDS)];

/// How the help of a command with many flags is laid out.
pub struct FlagLayout {
    pub path: &'static [&'static str],
    /// The flags' long names, by heading. Commands may share a table, so it can have flags that this command lacks.
    pub groups: &'static [Group],
    /// What `-h` shows; if empty, all flags.
    pub common: &'static [&'static str],
}

pub const FLAG_LAYOUTS: &[FlagLayout] = &[
    FlagLayout { path: &["job", "run"], groups: JOB_FLAGS, common: COMMON_RUN_FLAGS },
    FlagLayout { path: &["job", "submit"], groups: JOB_FLAGS, common: COMMON_SUBMIT_FLAGS },
    FlagLayout { path: &["pool", "set"], groups: POOL_FLAGS, common: COMMON_POOL_FLAGS },
    FlagLayout { path: &["scheduler", "set"], groups: SCHEDULER_FLAGS, common: &[] },
    FlagLayout { path: &["schedule", "put"], groups: SCHEDULE_FLAGS, common: &[] },
    FlagLayout { path: &["init"], groups: NODE_FLAGS, common: &[] },
    FlagLayout { path: &["join"], groups: NODE_FLAGS, common: &[] },
    FlagLayout { path: &["run"], groups: NODE_FLAGS, common: &[] },
    FlagLayout { path: &["recover"], groups: NODE_FLAGS, common: &[] },
    FlagLayout { path: &["restore"], groups: NODE_FLAGS, common: &[] },
];

const TOP_LEVEL: &[Group] = &[
    ("Get started", &["enroll", "dev", "ui", "completion"]),
    ("Run jobs", &["job", "pipeline", "schedule", "template", "secret", "sbatch", "slurm"]),
    ("Watch the cluster", &["queue", "usage", "events", "audit", "doctor"]),
    ("Manage users", &["token", "user", "team", "limit", "key", "renew"]),
    ("Manage workers", &["worker", "pool", "provider", "scheduler"]),
    ("Run nodes", &["init", "join", "run", "bootstrap", "cluster", "ca", "debug"]),
    ("Back up and recover", &["backup", "store", "restore", "recover"]),
];

const JOB_COMMANDS: &[Group] = &[
    ("Start jobs", &["run", "submit", "retry", "schema"]),
    ("Inspect jobs", &["list", "get", "explain", "logs", "tasks", "wait", "files", "download"]),
    ("Work inside a running job", &["exec", "attach", "forward"]),
    ("Change jobs", &["cancel", "hold", "release", "mark", "update", "remove"]),
];

const JOB_FLAGS: &[Group] = &[
    ("Job", &["name", "file", "env", "env-file", "secret", "label", "team", "user", "pipeline", "notify"]),
    ("Resources", &["cpu", "memory", "gpu", "storage", "timeout", "exclusive", "machines"]),
    (
        "Where it runs",
        &["image", "service", "here", "working-directory", "pool", "architecture", "constraint", "prefer"],
    ),
    ("Files", &["send", "input-file", "output-file", "optional-output-file", "exclude-output", "fetch"]),
    ("Checkpoints", &["checkpoint", "checkpoint-every"]),
    ("Interactive use", &["interactive", "tty", "keep-on-failure"]),
    ("Arrays", &["array", "entries", "max-parallel", "max-fails"]),
    ("When it starts", &["depends-on", "if", "hold", "start-at", "start-within", "priority", "queue", "limit"]),
    (
        "Retries",
        &[
            "retry-failure",
            "retry-exit-codes",
            "retry-timeout",
            "retry-infrastructure",
            "retry-backoff",
            "retry-backoff-max",
            "max-attempts",
            "lost-after",
        ],
    ),
    ("Stopping and preemption", &["grace-period", "preemptible", "retry-preemption"]),
    ("Warm processes", &["warm", "setup-timeout"]),
    ("Submission", &["dry-run", "list-files", "each", "idempotency-key"]),
];

const COMMON_RUN_FLAGS: &[&str] = &[
    "name",
    "env",
    "cpu",
    "memory",
    "gpu",
    "timeout",
    "image",
    "here",
    "send",
    "output-file",
    "fetch",
    "interactive",
    "tty",
];

const COMMON_SUBMIT_FLAGS: &[&str] = &[
    "name",
    "file",
    "env",
    "cpu",
    "memory",
    "gpu",
    "timeout",
    "grace-period",
    "image",
    "here",
    "send",
    "output-file",
    "array",
];

const POOL_FLAGS: &[Group] = &[
    ("Workers", &["provider", "image", "pull", "architecture", "label", "no-new-privileges"]),
    ("Size of a worker", &["cpu", "memory", "gpu", "storage", "fixed-size", "slots", "price"]),
    ("Scaling", &["max", "warm", "idle", "max-age", "jobs-per-worker", "start-within"]),
    ("Which jobs may use the pool", &["team", "on-request", "allow-image"]),
];

const COMMON_POOL_FLAGS: &[&str] =
    &["provider", "image", "cpu", "memory", "gpu", "fixed-size", "max", "warm", "idle", "on-request"];

const SCHEDULER_FLAGS: &[Group] = &[
    ("Order of jobs", &["backfill", "half-life"]),
    ("Choice of a worker", &["bin-packing", "spread", "load", "affinity", "reliability"]),
    ("Unstable workers", &["set-aside-flaps", "set-aside-window", "set-aside-first", "set-aside-longest"]),
];

const SCHEDULE_FLAGS: &[Group] = &[
    ("What runs", &["file", "template", "param", "no-param", "send", "input-file", "no-files", "team"]),
    ("When it runs", &["cron", "timezone", "missed", "overlap", "expect-success-within", "no-expect-success-within"]),
];

const NODE_FLAGS: &[Group] = &[
    ("Cluster", &["token", "peer", "bootstrap"]),
    ("Recovery", &["key", "region", "endpoint", "accept-data-loss", "force", "as-copy"]),
    ("Node", &["data-dir", "listen", "advertise", "config", "dump-config", "prepare-only", "finalize-after"]),
    ("HTTP API and dashboard", &["http", "http-name", "http-cert", "http-key", "http-allow-origin"]),
];

/// Applies the tables to the whole command line.
pub fn arrange(mut root: Command) -> Command {
    for (path, groups) in COMMAND_GROUPS {
        root = change(root, path, &|command| group_commands(command, groups));
    }
    for layout in FLAG_LAYOUTS {
        root = change(root, layout.path, &|command| group_flags(command, layout));
    }

    match terminal_width() {
        Some(width) => unwrap_notes(root).term_width(width),
        // A width of 0 disables wrapping, so `grep` in a pipe finds whole descriptions.
        None => root.term_width(0),
    }
}

/// Removes the fixed line breaks from the notes below the options of all commands, so that clap can wrap the notes at
/// the terminal's width.
fn unwrap_notes(mut command: Command) -> Command {
    if let Some(notes) = command.get_after_help().map(StyledStr::to_string) {
        command = command.after_help(join_prose_lines(&notes));
    }
    if let Some(notes) = command.get_after_long_help().map(StyledStr::to_string) {
        command = command.after_long_help(join_prose_lines(&notes));
    }
    command.mut_subcommands(unwrap_notes)
}

/// Joins consecutive lines of prose. Indented lines and headings, such as "Example:", stay on their own lines.
fn join_prose_lines(text: &str) -> String {
    let mut joined = String::new();
    let mut follows_prose = false;
    for line in text.lines() {
        let is_heading = line.ends_with(':') && line.starts_with(char::is_uppercase);
        let is_prose = !line.is_empty() && !line.starts_with(' ') && !is_heading;
        if !joined.is_empty() {
            joined.push(if is_prose && follows_prose { ' ' } else { '\n' });
        }

        joined.push_str(line);
        follows_prose = is_prose;
    }
    joined
}

/// Changes the command at a path, if there is one.
fn change(command: Command, path: &[&str], edit: &dyn Fn(Command) -> Command) -> Command {
    let Some((first, rest)) = path.split_first() else { return edit(command) };
    command.mut_subcommands(|sub| if sub.get_name() == *first { change(sub, rest, edit) } else { sub })
}

/// Lists the subcommands under the headings of `groups`. clap supports only one heading for subcommands, so this
/// function writes the list into the help template.
fn group_commands(command: Command, groups: &[Group]) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let width = command.get_subcommands().map(|sub| sub.get_name().len()).max().unwrap_or_default();
    let indent = width + 4;
    let about_width = terminal_width().map_or(usize::MAX, |columns| columns.saturating_sub(indent));

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in groups {
        template += &format!("{header}{heading}:{header:#}\n");
        for sub in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = sub.get_about().map_or_default(StyledStr::to_string);
            let about = wrap(&about, about_width).join(&format!("\n{:indent$}", ""));
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", sub.get_name());
        }
        template.push('\n');
    }

    template += &format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

fn group_flags(mut command: Command, layout: &FlagLayout) -> Command {
    let flags = layout.groups.iter().flat_map(|(heading, flags)| flags.iter().map(move |flag| (*heading, *flag)));
    for (order, (heading, flag)) in flags.enumerate() {
        let Some(arg) = command.get_arguments().find(|arg| arg.get_long() == Some(flag)) else { continue };
        let id = arg.get_id().clone();
        let is_rare = !layout.common.is_empty() && !layout.common.contains(&flag);
        // clap orders headings by their first flag. `mut_arg` moves the flag to the end, so the table's order wins.
        command = command.mut_arg(id, |arg| arg.help_heading(heading).display_order(order).hide_short_help(is_rare));
    }

    if layout.common.is_empty() {
        return command;
    }

    let examples = command.get_after_help().cloned().unwrap_or_default();
    let short = format!("These are the common options; --help shows all.\n\n{examples}");
    command.after_long_help(examples).after_help(short)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_is_joined_and_examples_keep_their_lines() {
        let notes = "One\nsentence.\n\nAnother.\nExample:\n  a\n  b";
        assert_eq!(join_prose_lines(notes), "One sentence.\n\nAnother.\nExample:\n  a\n  b");
    }
}
