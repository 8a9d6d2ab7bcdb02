//! Reports wrong usage in one or two lines.

use std::{ffi::OsString, path::Path};

use clap::{
    Command,
    error::{ContextKind, ContextValue, ErrorKind},
};

use super::{
    commands::job::{
        status::show::shell_word,
        submission::{
            file::read_text,
            file_hint::{Content, Verb},
        },
    },
    exit::Failure,
};

/// The extensions of job files and pipeline files.
const FILE_EXTENSIONS: [&str; 4] = ["toml", "yaml", "yml", "json"];

/// Shortens clap's error by omitting repetitions and misleading tips. `root` is the whole command tree. Returns `None`
/// for `--help` and `--version`, which are not failures.
pub fn failure(error: &clap::Error, root: &Command) -> Option<Failure> {
    let asked_for_help = matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    );
    if asked_for_help {
        return None;
    }

    // clap's text consists of paragraphs. The first is the error message.
    let text = error.render().to_string();
    let mut blocks = text.split("\n\n");
    let mut lines = vec![error_message(error, blocks.next().unwrap_or_default())];

    // Of the other paragraphs, keep only the usage line and the tips.
    lines.extend(hint(error, &text, root));
    for block in blocks {
        let line = one_line(block);
        if let Some(usage) = line.strip_prefix("Usage: ") {
            lines.push(format!("usage: {usage} (more with --help)"));
        } else if line.starts_with("tip: ") {
            // Keep clap's suggestion of a similar flag, but drop its advice to pass the mistyped flag as a value.
            let tips = block.lines().filter(|tip| !tip.contains("as a value, use"));
            lines.extend(tips.map(one_line));
        }
    }

    let failure = Failure::bad_input(lines.join("\n")).with_code("usage");
    Some(match flag(error) {
        Some(flag) => failure.with_field(flag),
        None => failure,
    })
}

/// Turns the first paragraph of clap's text into one line, and rewords the messages that would not help a user.
fn error_message(error: &clap::Error, paragraph: &str) -> String {
    if error.kind() == ErrorKind::InvalidUtf8
        && let Some(message) = not_utf8(std::env::args_os().skip(1), std::env::vars_os())
    {
        return message;
    }

    let line = one_line(paragraph);
    let message = line.strip_prefix("error: ").unwrap_or(&line);
    message.replace("invalid digit found in string", "expected a whole number")
}

/// A hint for a user who does not know the commands yet.
fn hint(error: &clap::Error, text: &str, root: &Command) -> Option<String> {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(word)) => Some(word.as_str()),
        _ => None,
    };
    match error.kind() {
        ErrorKind::UnknownArgument
            if context(ContextKind::InvalidArg).is_some_and(|word| is_expanded(word, std::env::args_os())) =>
        {
            Some("tip: put the pattern in quotes, so that the shell does not expand it".to_owned())
        }
        ErrorKind::UnknownArgument => argument_hint(context(ContextKind::InvalidArg)?, text, root),
        ErrorKind::InvalidSubcommand => {
            let verb = context(ContextKind::InvalidSubcommand)?;
            let nouns = root.get_subcommands().filter(|noun| noun.find_subcommand(verb).is_some());
            let found: Vec<_> = nouns.map(|noun| format!("`hodei-node {} {verb}`", noun.get_name())).collect();
            (!found.is_empty()).then(|| format!("tip: there is {}", found.join(", ")))
        }
        _ => None,
    }
}

/// A hint for an argument that the command does not take.
fn argument_hint(word: &str, text: &str, root: &Command) -> Option<String> {
    // The usage line names the command: `Usage: hodei-node job submit [OPTIONS]`.
    let mut command = root;
    let mut path = Vec::new();
    for name in text.split_once("Usage: ")?.1.split_whitespace().skip(1) {
        let Some(subcommand) = command.find_subcommand(name) else { break };
        command = subcommand;
        path.push(name);
    }

    let is_flag = word.starts_with('-');
    if path == ["run"] && (!is_flag || word == "-f") {
        return Some("tip: `hodei-node run` starts a node; did you mean `hodei-node job run`?".to_owned());
    }
    if is_flag {
        return None;
    }

    let file = Path::new(word);
    let verb = match path[..] {
        ["job" | "pipeline", "run"] => Some(Verb::Run),
        ["job" | "pipeline", "submit"] => Some(Verb::Submit),
        ["pipeline", "check"] => Some(Verb::Check),
        _ => None,
    };
    if let Some(verb) = verb
        && file.is_file()
        && let Ok((content, _name)) = read_text(file, "job")
        // A script may well be the job's command, on a shared file system.
        && let Some(found) = Content::of(&content).filter(|found| *found != Content::Script)
    {
        return Some(found.tip(file, verb));
    }

    let takes_file = command.get_arguments().any(|flag| flag.get_short() == Some('f') && flag.get_id() == "file");
    let has_extension = file.extension().is_some_and(|found| FILE_EXTENSIONS.iter().any(|known| found == *known));
    if takes_file && has_extension {
        return Some(format!("tip: the file goes after -f, as in `-f {}`", shell_word(word)));
    }
    text.contains("-- <CMD>").then(|| format!("tip: the job's command goes after --, as in `-- {word} ARGS…`"))
}

/// Whether an unexpected argument comes from an unquoted glob: the shell turns `--output-file *.txt` into
/// `--output-file a.txt b.txt`, and clap rejects `b.txt`.
fn is_expanded(word: &str, args: impl Iterator<Item = OsString>) -> bool {
    let args: Vec<_> = args.collect();
    let is_pattern = |flag: &OsString| {
        ["--output-file", "--optional-output-file", "--exclude-output"].iter().any(|known| flag == known)
    };
    let exist = |paths: &[OsString]| paths.iter().all(|path| Path::new(path).exists());
    // A word such as `./build` is more likely the job's command, before which the user forgot `--`.
    !word.starts_with("./") && args.windows(3).any(|args| is_pattern(&args[0]) && args[2] == word && exist(&args[1..]))
}

/// The flag that has a bad value.
fn flag(error: &clap::Error) -> Option<&str> {
    let Some(ContextValue::String(argument)) = error.get(ContextKind::InvalidArg) else { return None };
    let flag = argument.split_whitespace().next().filter(|flag| flag.starts_with("--"));
    flag.filter(|_| matches!(error.kind(), ErrorKind::ValueValidation | ErrorKind::InvalidValue))
}

/// Names the argument or environment variable that is not UTF-8, which clap's error omits.
fn not_utf8(
    mut args: impl Iterator<Item = OsString>,
    mut variables: impl Iterator<Item = (OsString, OsString)>,
) -> Option<String> {
    let bad = |text: &OsString| text.to_str().is_none();
    let of_args = args.find(bad).map(|arg| format!("argument {arg:?}: expected UTF-8"));
    of_args.or_else(|| {
        let (name, value) =
            variables.find(|(name, value)| name.to_string_lossy().starts_with("HODEI_") && bad(value))?;
        Some(format!("variable {}={value:?}: expected UTF-8", name.to_string_lossy()))
    })
}

fn one_line(block: &str) -> String {
    block.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::{exit::code, join_negative_values};

    type Cli = crate::Cli<crate::Command>;

    fn failed(line: &str) -> Failure {
        let words = join_negative_values(line.split(' ').map(OsString::from));
        let error = Cli::try_parse_from(words).expect_err(line);
        let failure = failure(&error, &Cli::command()).expect("it is an error");
        assert_eq!(failure.exit, code::BAD_INPUT);
        failure
    }

    #[test]
    fn who_knows_another_order_of_words_is_told_ours() {
        for (line, tip) in [
            ("hodei-node job run echo hi", "tip: the job's command goes after --, as in `-- echo ARGS…`"),
            ("hodei-node job submit --name x make", "tip: the job's command goes after --, as in `-- make ARGS…`"),
            ("hodei-node job submit --timout 3 -- true", "tip: a similar argument exists: '--timeout'"),
            ("hodei-node job submit train.yaml", "tip: the file goes after -f, as in `-f train.yaml`"),
            ("hodei-node pipeline run ci.toml", "tip: the file goes after -f, as in `-f ci.toml`"),
            ("hodei-node template put ci ci.json", "tip: the file goes after -f, as in `-f ci.json`"),
            ("hodei-node schedule put a a.yml --cron @daily", "tip: the file goes after -f, as in `-f a.yml`"),
            ("hodei-node status", "tip: there is `hodei-node cluster status`"),
            ("hodei-node remove", "tip: there is `hodei-node job remove`, `hodei-node pipeline remove`"),
            ("hodei-node worker cancel", "tip: there is `hodei-node job cancel`"),
        ] {
            let said = failed(line).message;
            assert!(said.lines().any(|line| line.starts_with(tip)), "{line}: {said}");
        }
        for line in ["hodei-node job run --frob -- true", "hodei-node job tasks a b", "hodei-node frobnicate"] {
            assert!(!failed(line).message.contains("tip"), "{line}");
        }
    }

    #[test]
    fn a_file_without_its_flag_gets_the_command_for_its_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().display();
        for (content, command, tip) in [
            ("run: make", "job submit", format!("`hodei-node job submit -f {path}`")),
            ("run: make", "pipeline run", format!("`hodei-node job run -f {path}`")),
            ("jobs: {}", "job run", format!("`hodei-node pipeline run -f {path}`")),
            ("#!/bin/sh\nmake", "job run", format!("`-- {path} ARGS…`")),
        ] {
            std::fs::write(&file, content).unwrap();
            let said = failed(&format!("hodei-node {command} {path}")).message;
            assert!(said.contains(&tip), "{command}: {said}");
        }
    }

    #[test]
    fn what_is_not_utf8_is_named() {
        let bad = || OsString::from_vec(b"A=\xff".to_vec());
        let variables = || [("PATH".into(), bad()), ("HODEI_SERVER".into(), bad())].into_iter();
        let said = not_utf8(["job".into(), bad()].into_iter(), variables()).unwrap();
        assert_eq!(said, r#"argument "A=\xFF": expected UTF-8"#);
        let said = not_utf8(["job".into()].into_iter(), variables()).unwrap();
        assert_eq!(said, r#"variable HODEI_SERVER="A=\xFF": expected UTF-8"#);
    }

    #[test]
    fn usage_errors_are_short_and_name_what_is_wrong() {
        for (line, first) in [
            (
                "hodei-node job run --cpu -1 -- true",
                "invalid value '-1' for '--cpu <CORES>': expected a number of cores",
            ),
            (
                "hodei-node job run --timeout -1s -- true",
                "invalid value '-1s' for '--timeout <TIME>': expected a duration",
            ),
            ("hodei-node job run --memory -5M -- true", "invalid value '-5M' for '--memory <SIZE>': expected a size"),
            (
                "hodei-node --request-timeout -4s job list",
                "invalid value '-4s' for '--request-timeout <TIME>': expected a duration",
            ),
            ("hodei-node job run --timeout --gpu 1 -- true", "a value is required for '--timeout <TIME>'"),
            ("hodei-node job run --gpu -2 -- true", "invalid value '-2' for '--gpu <N>'"),
            ("hodei-node job run", "the following required arguments were not provided: <CMD>..."),
            ("hodei-node cluster remove x", "invalid value 'x' for '<ID>': expected a whole number"),
            ("hodei-node job frob", "unrecognized subcommand 'frob'"),
            ("hodei-node job get --stael x", "unexpected argument '--stael' found"),
        ] {
            let said = failed(line).message;
            assert!(said.starts_with(first), "{line}: {said}");
            assert!(said.lines().count() <= 3 && !said.contains("use '--"), "{line}: {said}");
        }
        assert!(failed("hodei-node job get --stael x").message.contains("'--stale'"));
        assert_eq!(failed("hodei-node job run --cpu -1 -- true").field.as_deref(), Some("--cpu"));
        assert_eq!(failed("hodei-node job list --output xml").field.as_deref(), Some("--output"));
        assert_eq!(failed("hodei-node job run").field, None);
        assert!(failure(&Cli::try_parse_from(["hodei-node", "--help"]).expect_err("help"), &Cli::command()).is_none());
    }
}
