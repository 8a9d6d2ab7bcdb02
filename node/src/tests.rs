//! The whole command line.

use clap::{CommandFactory as _, Parser as _};
use hodei_cli::output::Format;

use crate::Command;

mod help;
mod printed;
mod reference;

type Cli = hodei_cli::Cli<Command>;

#[test]
fn the_last_of_two_flags_counts_and_lists_grow() {
    let cli = Cli::try_parse_from(["hodei-node", "--output", "json", "cluster", "status", "--output", "quiet"]);
    assert_eq!(cli.unwrap().global.output, Format::Quiet);
    let twice = ["hodei-node", "run", "--listen", "a:1", "--listen", "b:1", "--peer", "c:1", "--peer", "d:1,e:1"];
    let text = format!("{:?}", Cli::try_parse_from(twice).unwrap().command);
    assert!(text.contains("b:1") && !text.contains("a:1"), "{text}");
    assert!(["c:1", "d:1", "e:1"].iter().all(|peer| text.contains(peer)), "{text}");
}

#[test]
fn the_command_tree_is_consistent() {
    hodei_cli::help::arrange(Cli::command()).debug_assert();
}

#[test]
fn the_help_of_each_command_has_an_example_of_it() {
    fn check(command: &clap::Command, path: &str) {
        let help = command.get_after_help().map_or_default(ToString::to_string);
        assert!(command.has_subcommands() || help.contains(path), "{path}: {help}");
        command.get_subcommands().for_each(|sub| check(sub, &format!("{path} {}", sub.get_name())));
    }
    check(&Cli::command(), "hodei-node");
}

#[test]
fn the_commands_and_flags_of_each_release_still_work() {
    // These flags have lost their defaults: lists are whole, and an omitted setting keeps its value.
    let corrected = [
        "job list --limit: is 100",
        "job tasks --limit: is 1000",
        "pipeline get --limit: is 100",
        "pipeline list --limit: is 100",
        "secret uses --limit: is 100",
        "pool set --idle: is 60s",
        "pool set --jobs-per-worker: is 1",
        "pool set --max: is 10",
        "pool set --pull: is missing",
        "pool set --slots: is 1",
        "pool set --warm: is 0",
        "schedule put --missed: is latest",
        "schedule put --overlap: is skip",
        "schedule put --timezone: is UTC",
    ];
    let corrected = corrected.map(|line| format!("hodei-node {line} by default")).join("\n");
    let offered = hodei_released::commands::describe(hodei_cli::help::arrange(Cli::command()));
    hodei_released::require("hodei-node.txt", &format!("{offered}\n{corrected}\n"));
    hodei_released::commands::require_uses("hodei-node", |words| Cli::try_parse_from(words).map(drop));
}
