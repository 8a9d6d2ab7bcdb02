//! What a repeated option means. An option with one value keeps its last one, so that an alias can be overridden. An
//! option that takes one file is refused instead, because users of other tools expect `-f a -f b` to read both files.

use clap::{Arg, ArgAction, Command};

/// Lets an option override itself, unless it takes a file. clap refuses a repeated option by default.
pub fn keep_last_value(option: Arg) -> Arg {
    let has_one_value = matches!(option.get_action(), ArgAction::Set | ArgAction::SetTrue | ArgAction::SetFalse);
    let takes_file = option.get_value_names().is_some_and(|names| names == ["FILE"]);
    if !has_one_value || takes_file {
        return option;
    }

    let id = option.get_id().clone();
    option.overrides_with(id)
}

/// Applies [`keep_last_value`] to a command and its subcommands.
pub fn keep_last_values(command: Command) -> Command {
    command.mut_args(keep_last_value).mut_subcommands(keep_last_values)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    type Cli = crate::Cli<crate::Command>;

    #[test]
    fn a_second_file_is_refused() {
        for (line, option) in [
            ("hodei-node job run -f a.yaml --file=b.yaml", "--file"),
            ("hodei-node pipeline run -fa.yaml -f b.yaml", "--file"),
            ("hodei-node job submit --entries a --entries b -- true", "--entries"),
            ("hodei-node ca add --signed a.pem --signed b.pem", "--signed"),
        ] {
            let error = Cli::try_parse_from(line.split(' ')).expect_err(line).to_string();
            assert!(error.contains(&format!("'{option} <FILE>' cannot be used multiple times")), "{error}");
        }
    }

    #[test]
    fn other_options_may_be_repeated() {
        for line in [
            "hodei-node job run -f a.yaml -- tar -f b.tar",
            "hodei-node job run --env-file a --env-file b --timeout 1h --timeout 2h -- true",
            "hodei-node job logs -f -f train -o json -o quiet",
        ] {
            Cli::try_parse_from(line.split(' ')).expect(line);
        }
    }
}
