//! Scripts. The agent writes a script to a file in the attempt's private directory and passes the file to the
//! interpreter.
//!
//! The agent starts the interpreter itself. The kernel would pass the rest of the `#!` line as a single argument, and
//! would refuse a script on a file system that is mounted `noexec`.

use std::path::{Path, PathBuf};

use hodei_proto::{
    script::{insert, shell},
    v1::Script,
};
use nix::libc::SIGTERM;

use crate::{
    host::job_dir::SCRIPT,
    watchdog::wire::{Cause, JobEnd},
};

const BASH: &str = "/bin/bash";
const STRICT_BASH: &str = "set -euo pipefail; ";
/// Strict mode for sh. Some versions do not know `pipefail` and would exit.
const STRICT_SH: &str = "set -eu; if (set -o pipefail) 2>/dev/null; then set -o pipefail; fi; ";
/// Makes the shell outlive SIGTERM until the running command has ended, and then exit with that command's code. A
/// script's own trap replaces this one. The file beside the script is for [`reported_end`].
const AWAIT_COMMAND: &str = r#"trap 'set -- $?; true >"$0.terminated" || true; exit "$1"' TERM; "#;
/// Expressions with which a script can refer to its own file.
const SELF_REFERENCES: [&str; 5] = ["$0", "${0", "BASH_SOURCE", "__file__", "argv[0]"];
/// How many bytes of a file the kernel reads to find the interpreter.
const MAX_SHEBANG_BYTES: usize = 256;

/// Returns the script with a `#!` line. The default interpreter is bash in strict mode. Many small images have no bash;
/// the script then runs in sh, with the strict options that it supports. A script whose own `#!` line names one of these
/// shells is strict too. `find` resolves a program's path.
///
/// If the job has a checkpoint, the default shell survives SIGTERM. After a signal from outside, only the shell's exit
/// code can show that the last save is complete.
pub fn text(script: &Script, has_checkpoint: bool, find: impl Fn(&str) -> Option<PathBuf>) -> String {
    let content = &script.content;
    let trap = if has_checkpoint { AWAIT_COMMAND } else { "" };
    let first = |names: [&str; 2]| names.into_iter().find_map(&find).map(|path| path.display().to_string());
    match script.interpreter.trim() {
        "" if content.starts_with("#!") => match shell(content) {
            Some("bash") => insert(content, STRICT_BASH),
            Some(_) => insert(content, STRICT_SH),
            None => content.clone(),
        },
        "" => match (first([BASH, "bash"]), first(["/bin/sh", "sh"])) {
            (None, Some(sh)) => format!("#!{sh}\n{STRICT_SH}{trap}{content}"),
            (bash, _) => format!("#!{}\n{STRICT_BASH}{trap}{content}", bash.as_deref().unwrap_or(BASH)),
        },
        interpreter if interpreter.starts_with('/') => format!("#!{interpreter}\n{content}"),
        interpreter => format!("#!/usr/bin/env {interpreter}\n{content}"),
    }
}

/// The end to report for a job with a checkpoint. After a SIGTERM that Hodei has not sent, [`AWAIT_COMMAND`] may exit
/// with 0 although it has skipped commands. That counts as death by SIGTERM, as in any other job. Blocking.
pub fn reported_end(end: JobEnd, private: &Path) -> JobEnd {
    let is_success = end.cause == Cause::Exited && end.status().success();
    let was_terminated = || private.join(format!("{SCRIPT}.terminated")).symlink_metadata().is_ok();
    if is_success && was_terminated() { JobEnd { status: SIGTERM, ..end } } else { end }
}

/// The part of `text` to write to the script file. A generated `#!` line is omitted, because it would shift the line
/// numbers in error messages. It is kept if the script may execute its own file.
pub fn file<'a>(script: &Script, text: &'a str) -> &'a str {
    let is_own_line = script.interpreter.trim().is_empty() && script.content.starts_with("#!");
    let needs_shebang = is_own_line || SELF_REFERENCES.iter().any(|name| script.content.contains(name));
    text.split_once('\n').filter(|_| !needs_shebang).map_or(text, |(_, rest)| rest)
}

/// The interpreter that the first line of a script names, with its arguments. Empty if it names none.
pub fn interpreter(text: &str) -> Vec<String> {
    let line = text.strip_prefix("#!").and_then(|rest| rest.lines().next()).unwrap_or_default();
    let line = &line[..line.floor_char_boundary(MAX_SHEBANG_BYTES)];
    let mut words = line.split([' ', '\t']).filter(|word| !word.is_empty());
    let Some(program) = words.next() else { return Vec::new() };
    let rest = line[line.find(program).unwrap_or_default() + program.len()..].trim_matches([' ', '\t', '\r']);

    // `env -S` splits its one argument by itself, and understands quotes.
    let splits = program.ends_with("/env") && (rest.starts_with("-S") || rest.starts_with("--split-string"));
    let arguments: Vec<&str> = if splits { vec![rest] } else { rest.split_whitespace().collect() };
    [program.trim_end()].into_iter().chain(arguments).map(str::to_owned).collect()
}

/// Strips the leading `env` from a `#!` line such as `/usr/bin/env python3`, for images that lack `env`. Returns `None`
/// if the line does not start with `env`, or if it passes options or variables to `env`.
pub fn without_env(words: &[String]) -> Option<&[String]> {
    let (env, rest) = words.split_first()?;
    let is_plain = |word: &String| !word.starts_with('-') && !word.contains('=');
    (env.ends_with("/env") && rest.first().is_some_and(is_plain)).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interpreter_comes_first() {
        let text = |interpreter: &str, content: &str| {
            text(&Script { interpreter: interpreter.into(), content: content.into() }, false, |name| Some(name.into()))
        };
        assert_eq!(text("", "echo"), "#!/bin/bash\nset -euo pipefail; echo");
        assert_eq!(text("", "#!/usr/bin/perl\nx"), "#!/usr/bin/perl\nx");
        assert_eq!(text("/usr/bin/perl -w", "x"), "#!/usr/bin/perl -w\nx");
        assert_eq!(text("python3", "x"), "#!/usr/bin/env python3\nx");
    }

    #[test]
    fn the_lines_of_a_script_keep_their_numbers() {
        let file = |interpreter: &str, content: &str| {
            let script = Script { interpreter: interpreter.into(), content: content.into() };
            file(&script, &text(&script, false, |name| Some(name.into()))).to_owned()
        };
        assert_eq!(file("", "a\nb"), "set -euo pipefail; a\nb");
        assert_eq!(file("python3", "a\nb"), "a\nb");
        assert_eq!(file("", "#!/bin/bash\nb"), "#!/bin/bash\nset -euo pipefail; b");
        assert_eq!(file("", "flock x $0"), "#!/bin/bash\nset -euo pipefail; flock x $0");
    }

    #[test]
    fn a_shell_that_the_script_names_is_strict_until_the_script_says_otherwise() {
        let succeeds = |content: &str| {
            let text = text(&Script { content: content.into(), ..Script::default() }, false, |_| None);
            let words = interpreter(&text);
            let shell = std::process::Command::new(&words[0]).args(&words[1..]).args(["-c", &text]).output();
            shell.unwrap().status.success()
        };

        for shebang in ["#!/bin/bash", "#!/usr/bin/env bash", "#!/bin/sh"] {
            assert!(!succeeds(&format!("{shebang}\n# tests\nfalse\ntrue")), "{shebang}");
            assert!(!succeeds(&format!("{shebang}\necho $NO_SUCH_VARIABLE")), "{shebang}");
            assert!(succeeds(&format!("{shebang}\nset +e\nfalse\ntrue")), "{shebang}");
            assert!(succeeds(shebang), "{shebang}");
        }
        assert!(!succeeds("#!/bin/bash\nset -e\nfalse | cat"));
    }

    #[test]
    fn where_there_is_no_bash_sh_runs_the_script() {
        let begins = |there: &[&str]| {
            let find = |name: &str| there.iter().find(|path| path.ends_with(name)).map(PathBuf::from);
            text(&Script { content: "echo".into(), ..Script::default() }, false, find)
                .lines()
                .next()
                .unwrap()
                .to_owned()
        };
        assert_eq!(begins(&["/bin/sh", "/bin/bash"]), "#!/bin/bash");
        assert_eq!(begins(&["/bin/sh", "/usr/local/bin/bash"]), "#!/usr/local/bin/bash");
        assert_eq!(begins(&["/bin/sh"]), "#!/bin/sh");
        assert_eq!(begins(&[]), "#!/bin/bash", "the message names what is missing");
    }

    #[test]
    fn env_is_left_out_only_if_it_just_searches_the_path() {
        let without = |line: &str| {
            let words = interpreter(line);
            without_env(&words).map(|rest| rest.join(" "))
        };
        assert_eq!(without("#!/usr/bin/env python3 -u"), Some("python3 -u".to_owned()));
        for line in ["#!/usr/bin/env -S python3 -u", "#!/usr/bin/env A=b sh", "#!/usr/bin/env", "#!/bin/sh -e"] {
            assert_eq!(without(line), None, "{line}");
        }
    }

    #[test]
    fn an_interpreter_may_have_several_arguments() {
        for (line, words) in [
            ("#!/bin/bash", &["/bin/bash"][..]),
            ("#! /bin/bash -eu  -o pipefail ", &["/bin/bash", "-eu", "-o", "pipefail"]),
            ("#!/usr/bin/env python3 -u\r", &["/usr/bin/env", "python3", "-u"]),
            ("#!/usr/bin/env -S python3 -W 'a b'", &["/usr/bin/env", "-S python3 -W 'a b'"]),
            ("#!", &[]),
            ("echo", &[]),
        ] {
            assert_eq!(interpreter(&format!("{line}\necho x y")), words, "{line}");
        }
    }
}
