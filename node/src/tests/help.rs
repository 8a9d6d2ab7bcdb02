//! The groups of `--help` have every command and every flag of a long list.

use clap::{Command, CommandFactory as _};
use hodei_cli::help::{COMMAND_GROUPS, FLAG_LAYOUTS, Group, arrange};

use super::Cli;

/// A longer list of flags needs groups.
const MAX_UNGROUPED_FLAGS: usize = 12;

fn find<'a>(root: &'a Command, path: &[&str]) -> &'a Command {
    path.iter().fold(root, |command, name| command.find_subcommand(name).unwrap())
}

fn names(groups: &[Group]) -> Vec<&'static str> {
    groups.iter().flat_map(|(_, names)| names.iter().copied()).collect()
}

fn help(line: &str) -> String {
    arrange(Cli::command()).try_get_matches_from(line.split(' ')).unwrap_err().to_string()
}

#[test]
fn every_command_is_in_one_group() {
    let root = Cli::command();
    for (path, groups) in COMMAND_GROUPS {
        let visible = find(&root, path).get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands: Vec<_> = visible.map(Command::get_name).collect();
        let mut grouped = names(groups);
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(commands, grouped, "left: the commands; right: the groups in node/cli/src/help.rs");
    }
}

#[test]
fn every_flag_of_a_long_list_is_in_a_group() {
    fn check(command: &Command, path: &[&str]) {
        let ungrouped = command.get_arguments().filter(|arg| arg.get_help_heading().is_none() && !arg.is_hide_set());
        let ungrouped: Vec<_> = ungrouped.filter_map(clap::Arg::get_long).collect();
        let allowed = if FLAG_LAYOUTS.iter().any(|layout| layout.path == path) { 0 } else { MAX_UNGROUPED_FLAGS };
        assert!(ungrouped.len() <= allowed, "{path:?}: add {ungrouped:?} to a group in node/cli/src/help.rs");
        for sub in command.get_subcommands() {
            check(sub, &[path, &[sub.get_name()]].concat());
        }
    }
    check(&arrange(Cli::command()), &[]);
}

#[test]
fn the_groups_name_only_flags_that_exist() {
    let root = Cli::command();
    let has = |path: &[&str], flag: &str| find(&root, path).get_arguments().any(|arg| arg.get_long() == Some(flag));
    for layout in FLAG_LAYOUTS {
        for flag in layout.common {
            assert!(has(layout.path, flag), "{:?} has no --{flag}", layout.path);
        }
        for flag in names(layout.groups) {
            let mut sharing = FLAG_LAYOUTS.iter().filter(|other| other.groups == layout.groups);
            assert!(sharing.any(|other| has(other.path, flag)), "{:?} has no --{flag}", layout.path);
        }
    }
}

#[test]
fn the_short_help_has_only_the_common_flags() {
    for command in ["job run", "job submit"] {
        let short = help(&format!("hodei-node {command} -h"));
        let flags = short.lines().filter(|line| line.trim_start().starts_with('-'));
        assert!(flags.count() <= 16, "{short}");
        assert!(short.contains("--gpu <N>") && short.contains("--help shows all"), "{short}");
        let long = help(&format!("hodei-node {command} --help"));
        assert!(long.contains("Retries:\n      --retry-failure") && !long.contains("--help shows all"), "{long}");
    }
}

#[test]
fn the_first_help_begins_with_what_a_new_user_needs() {
    let text = help("hodei-node --help");
    assert!(text.contains("\n\nGet started:\n  enroll "), "{text}");
    assert!(text.contains("--server") && !text.contains("Commands:"), "{text}");
}
