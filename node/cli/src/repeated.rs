//! Warns if a repeated option drops a file. An option with one value keeps its last one, so that an alias can be
//! overridden. But users of other tools expect `-f a -f b` to read both files.

use std::ffi::OsString;

use clap::{Arg, ArgAction, ArgMatches, Command};

/// The options whose value is a file or a directory of the user's work.
const FILE_OPTIONS: [&str; 3] = ["file", "entries", "each"];

/// A warning for each such option that `words` has more than once. `matches` is the result of parsing them.
pub fn warnings(command: &Command, matches: &ArgMatches, words: &[OsString]) -> Vec<String> {
    if let Some((name, matches)) = matches.subcommand() {
        return command.find_subcommand(name).map_or_default(|command| warnings(command, matches, words));
    }

    let keeps_last = command.get_arguments().filter(|option| matches!(option.get_action(), ArgAction::Set));
    let warn = |option: &Arg| {
        let long = option.get_long().filter(|long| FILE_OPTIONS.contains(long))?;
        let count = occurrences(option, words);
        (count > 1).then(|| format!("--{long} is given {count} times, and only the last one is used"))
    };
    keeps_last.filter_map(warn).collect()
}

fn occurrences(option: &Arg, words: &[OsString]) -> usize {
    let is_option = |word: &str| match word.strip_prefix("--") {
        Some(long) => long.split('=').next() == option.get_long(),
        None => word.strip_prefix('-').zip(option.get_short()).is_some_and(|(word, short)| word.starts_with(short)),
    };
    words.iter().take_while(|word| *word != "--").filter(|word| word.to_str().is_some_and(is_option)).count()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    fn warnings_of(line: &str) -> Vec<String> {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let mut command = <crate::Cli<crate::Command>>::command();
        let matches = command.try_get_matches_from_mut(&words).unwrap();
        warnings(&command, &matches, &words)
    }

    #[test]
    fn a_dropped_file_gets_a_warning() {
        for (line, option) in [
            ("hodei-node job run -f a.yaml --file=b.yaml", "--file"),
            ("hodei-node pipeline run -fa.yaml -f b.yaml", "--file"),
            ("hodei-node job submit --entries a --entries b -- true", "--entries"),
        ] {
            assert_eq!(warnings_of(line), [format!("{option} is given 2 times, and only the last one is used")]);
        }
    }

    #[test]
    fn other_repeated_words_get_none() {
        for line in [
            "hodei-node job run -f a.yaml -- tar -f b.tar",
            "hodei-node job run --send a --send b --timeout 1h --timeout 2h -- true",
            "hodei-node job logs -f -f train",
        ] {
            assert_eq!(warnings_of(line), [""; 0], "{line}");
        }
    }
}
