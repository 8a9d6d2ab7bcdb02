//! Every command that the manual, the help, a finding or an error prints is parsed by the real command line.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::{
    Parser as _,
    error::{ContextKind, ErrorKind},
};

use super::Cli;

const PROGRAM: &str = "hodei-node ";

fn files(path: &Path, found: &mut Vec<PathBuf>) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.contains("tests") || ["node_modules", "usage.rs"].contains(&&*name) {
        return;
    }
    match fs::read_dir(path) {
        Ok(entries) => entries.for_each(|entry| files(&entry.unwrap().path(), found)),
        Err(_) => found.extend(path.extension().filter(|it| *it == "md" || *it == "rs").map(|_| path.to_owned())),
    }
}

/// The commands in a text, each with whether it has to be complete. In a sentence, a command may go without its arguments.
fn commands(text: &str) -> Vec<(&str, bool)> {
    let command = |(at, _)| {
        let (before, rest) = (text[..at].rsplit('\n').next()?.trim_start(), text[at..].lines().next()?);
        match before.chars().next_back() {
            Some('`') => Some((rest.split('`').next()?, false)),
            Some('"') => Some((rest.split('"').next()?, false)),
            None => Some((rest, true)),
            _ => (before.ends_with("$(") || before.ends_with("-- ") || before == "sudo ").then_some((rest, true)),
        }
    };
    text.match_indices(PROGRAM).filter_map(command).collect()
}

/// The words of a command, up to where the shell or a comment takes over.
fn words(command: &str) -> Vec<String> {
    let command = command.split("   ").next().unwrap_or_default().replace("$(", "$SUBSHELL (");
    let all = shlex::split(&command).or_else(|| shlex::split(command.rsplit_once('"')?.0)).unwrap_or_default();
    let is_shell = |word: &String| word.starts_with(['|', '>', '<', '&', '(', ';']) || word.starts_with("2>");
    let words = all.into_iter().take_while(|word| !is_shell(word));
    words.map(|word| word.trim_end_matches([')', ';']).to_owned()).collect()
}

fn is_placeholder(word: &str) -> bool {
    word.contains(['{', '$', '…']) || !word.contains(|c: char| c.is_lowercase() || c.is_ascii_digit())
}

#[test]
fn printed_commands_are_accepted() {
    let (root, mut all) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), Vec::new());
    for place in ["README.md", "docs", "deploy", "node", "agent/src"] {
        files(&root.join(place), &mut all);
    }
    let (mut count, mut refused) = (0, Vec::new());
    for file in all {
        let mut text = fs::read_to_string(&file).unwrap();
        if file.extension().is_some_and(|it| it == "rs") {
            text = text.split("#[cfg(test)]\nmod tests {").next().unwrap().replace("\\n", "\n").replace("\\\"", "\"");
            text = text.replace("\";\n", "\n").replace("\"\n", "\n").replace("\")]\n", "\n");
        }
        for (command, is_complete) in
            commands(&text.replace("\\\n  ", "").replace("\\\n", " ").replace("\n  --", " --"))
        {
            count += 1;
            let words = words(command);
            // A quote goes on in the next line, or the noun is filled in later.
            if words.get(1).is_none_or(|noun| noun.starts_with('{')) {
                continue;
            }
            let Err(error) = Cli::try_parse_from(words) else { continue };
            let value = error.get(ContextKind::InvalidValue).map_or_default(ToString::to_string);
            let is_fine = match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
                ErrorKind::MissingRequiredArgument | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                    !is_complete
                }
                ErrorKind::ValueValidation | ErrorKind::InvalidValue => is_placeholder(&value),
                _ => false,
            };
            if !is_fine {
                refused.push(format!("{}: {command}: {}", file.display(), error.kind()));
            }
        }
    }
    assert!(count > 300 && refused.is_empty(), "of {count} commands:\n{}", refused.join("\n"));
}
