//! Commands and flags as text.
//!
//! ```text
//! hodei-node job list
//! hodei-node job list --limit VALUE
//! hodei-node job list --limit: is 100 by default
//! hodei-node job list --limit: is optional
//! ```
//!
//! Clap does not tell which flags exclude or need each other, nor how a value is parsed. Therefore the files `*.uses`
//! hold command lines that must be accepted.

use std::fs;

use clap::{Arg, ArgAction, Command, builder::PossibleValue};

use crate::{kept_folder, releases};

/// What a program's command line offers.
#[must_use]
pub fn describe(mut program: Command) -> String {
    program.build();
    let mut lines = Vec::new();
    describe_command(&program, program.get_name(), true, &mut lines);
    lines.sort();
    lines.concat()
}

fn describe_command(command: &Command, path: &str, is_root: bool, lines: &mut Vec<String>) {
    lines.push(format!("{path}\n"));
    // Clap copies global flags to each subcommand.
    for arg in command.get_arguments().filter(|arg| is_root || !arg.is_global_set()) {
        describe_argument(arg, path, lines);
    }
    for subcommand in command.get_subcommands() {
        for name in std::iter::once(subcommand.get_name()).chain(subcommand.get_all_aliases()) {
            describe_command(subcommand, &format!("{path} {name}"), false, lines);
        }
    }
}

fn describe_argument(arg: &Arg, path: &str, lines: &mut Vec<String>) {
    let long =
        arg.get_long_and_visible_aliases().into_iter().flatten().chain(arg.get_all_aliases().into_iter().flatten());
    let short = arg
        .get_short_and_visible_aliases()
        .into_iter()
        .flatten()
        .chain(arg.get_all_short_aliases().into_iter().flatten());
    let mut names: Vec<_> = long.map(|name| format!("--{name}")).chain(short.map(|name| format!("-{name}"))).collect();
    names.extend(arg.get_index().map(|index| format!("argument {index}")));
    names.dedup();
    let takes_value = arg.get_action().takes_values();
    for name in &names {
        if takes_value {
            lines.push(format!("{path} {name} VALUE\n"));
        }
        if is_switch(arg) {
            lines.push(format!("{path} {name}\n"));
        }
    }

    let mut add = |what: String| lines.push(format!("{path} {}: {what}\n", names[0]));
    let many = arg.get_num_args().is_some_and(|count| count.max_values() > 1);
    if many || matches!(arg.get_action(), ArgAction::Append | ArgAction::Count) {
        add("may be repeated".to_owned());
    }
    if arg.get_num_args().is_some_and(|count| takes_value && count.min_values() == 0) {
        add("its value is optional".to_owned());
    }
    if !arg.is_required_set() {
        add("is optional".to_owned());
    }
    if arg.is_positional() && !arg.is_last_set() {
        add("needs no -- before it".to_owned());
    }
    if arg.is_global_set() {
        add("may stand after each subcommand".to_owned());
    }
    if let Some(delimiter) = arg.get_value_delimiter() {
        add(format!("takes several values with {delimiter} between them"));
    }
    if let Some(variable) = arg.get_env() {
        add(format!("is read from {}", variable.display()));
    }
    for value in arg.get_possible_values().iter().filter(|_| takes_value).flat_map(PossibleValue::get_name_and_aliases)
    {
        add(format!("may be {value}"));
    }
    let defaults = arg.get_default_values().iter().filter(|_| takes_value).map(|value| value.to_string_lossy());
    // A default path depends on who runs the program.
    for value in defaults.filter(|value| !value.starts_with('/')) {
        add(format!("is {value} by default"));
    }
}

/// Whether the flag may stand alone, and never takes the next word as its value.
fn is_switch(arg: &Arg) -> bool {
    let is_value_optional = arg.get_num_args().is_some_and(|count| count.min_values() == 0);
    !arg.get_action().takes_values() || (is_value_optional && arg.is_require_equals_set())
}

/// Checks that `accepts` parses each command line in the `.uses` files of `program`.
///
/// # Panics
/// If a command line is refused, or if no command line uses a flag that takes a value.
pub fn require_uses(program: &str, accepts: impl Fn(Vec<&str>) -> Result<(), clap::Error>) {
    if kept_folder().is_some() {
        return;
    }
    for release in releases() {
        let read = |extension| {
            let file = release.join(program).with_extension(extension);
            fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
        };
        let (offers, uses) = (read("txt"), read("uses"));
        let refused = uses.lines().filter_map(|line| accepts(line.split(' ').collect()).err());
        let refused: String = refused.map(|error| error.to_string()).collect();
        assert!(refused.is_empty(), "{} accepted command lines that are refused now:\n{refused}", release.display());
        let unused = offers.lines().filter_map(|line| line.strip_suffix(" VALUE")).filter(|flag| !is_used(flag, &uses));
        assert_eq!(unused.collect::<Vec<_>>(), [""; 0], "{program}.uses has no example of these");
    }
}

/// Whether a command line begins with the command of `path --flag` and has the flag.
fn is_used(flag: &str, uses: &str) -> bool {
    let (command, flag) = flag.rsplit_once(' ').unwrap_or(("", flag));
    match command.strip_suffix(" argument") {
        Some(command) => uses.lines().any(|line| line.starts_with(command)),
        None => uses.lines().any(|line| line.starts_with(command) && line.split(' ').any(|word| word == flag)),
    }
}

#[cfg(test)]
mod tests {
    use clap::value_parser;

    use super::*;
    use crate::lost;

    fn program() -> Command {
        let limit = Arg::new("limit").long("limit").short('l').alias("max").env("LIMIT").default_value("7");
        let format = Arg::new("format").long("format").global(true).value_parser(["json", "table"]);
        let label = Arg::new("label").long("label").action(ArgAction::Append).value_delimiter(',');
        let quick = Arg::new("quick").long("quick").action(ArgAction::SetTrue);
        let list = Command::new("list").alias("ls").args([limit, label, quick, Arg::new("name")]);
        Command::new("p").arg(format).subcommand(list)
    }

    /// What is lost when the argument `id` of `p list` becomes another one.
    fn lost_by(id: &'static str, change: impl FnOnce(Arg) -> Arg) -> Vec<String> {
        let changed = program().mut_subcommand("list", |list| list.mut_arg(id, change));
        let lost = lost(&describe(program()), &describe(changed)).into_iter().map(str::to_owned).collect::<Vec<_>>();
        lost.into_iter().filter(|line| !line.starts_with("p ls")).collect()
    }

    #[test]
    fn additions_pass() {
        let more = program()
            .arg(Arg::new("new").long("new"))
            .subcommand(Command::new("get"))
            .mut_subcommand("list", |list| list.visible_alias("all").arg(Arg::new("since").long("since")))
            .mut_subcommand("list", |list| {
                list.mut_arg("limit", |arg| arg.visible_alias("most").visible_short_alias('m'))
            })
            .mut_arg("format", |arg| arg.value_parser(["json", "quiet", "table"]));
        assert_eq!(lost(&describe(program()), &describe(more)), [""; 0]);
    }

    #[test]
    fn each_loss_is_named() {
        let renamed = lost_by("limit", |arg| arg.long("count"));
        assert!(renamed.contains(&"p list --limit VALUE".to_owned()), "{renamed:?}");
        assert_eq!(lost_by("limit", |arg| arg.short('n')), ["p list -l VALUE"]);
        assert_eq!(lost_by("limit", |arg| arg.default_value("8")), ["p list --limit: is 7 by default"]);
        assert_eq!(lost_by("limit", |arg| arg.env("OTHER")), ["p list --limit: is read from LIMIT"]);
        assert_eq!(lost_by("quick", |arg| arg.action(ArgAction::Set)), ["p list --quick"]);
        assert_eq!(lost_by("quick", |arg| arg.required(true)), ["p list --quick: is optional"]);
        assert_eq!(lost_by("label", |arg| arg.action(ArgAction::Set)), ["p list --label: may be repeated"]);
        assert_eq!(lost_by("name", |arg| arg.last(true)), ["p list argument 1: needs no -- before it"]);
        let fewer = program().mut_arg("format", |arg| arg.value_parser(["table"]));
        assert_eq!(lost(&describe(program()), &describe(fewer)), ["p --format: may be json"]);
        let without = Command::new("p").subcommand(Command::new("list"));
        assert!(lost(&describe(program()), &describe(without)).contains(&"p ls"));
    }

    #[test]
    fn a_value_of_another_type_is_refused_by_a_use() {
        let retyped =
            program().mut_subcommand("list", |list| list.mut_arg("limit", |arg| arg.value_parser(value_parser!(u8))));
        assert_eq!(lost(&describe(program()), &describe(retyped.clone())), [""; 0], "the text does not tell");
        assert!(program().try_get_matches_from(["p", "list", "--limit", "300"]).is_ok());
        assert!(retyped.try_get_matches_from(["p", "list", "--limit", "300"]).is_err());
    }

    #[test]
    fn a_use_names_command_and_flag() {
        let uses = "p list --limit 3\np get x";
        assert!(is_used("p list --limit", uses) && is_used("p get argument 1", uses));
        assert!(!is_used("p get --limit", uses) && !is_used("p list --label", uses));
    }
}
