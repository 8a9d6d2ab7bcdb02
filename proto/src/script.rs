//! Recognizes scripts whose `#!` line names a shell, so that shell code can be put in front of their commands.

/// The shell that a script's `#!` line names, if that is `bash` or `sh`.
pub fn shell(script: &str) -> Option<&str> {
    let line = script.strip_prefix("#!")?.lines().next()?;
    let programs = line.split_whitespace().filter(|word| !word.starts_with('-') && !word.contains('='));
    let mut names = programs.filter_map(|path| path.rsplit('/').next());

    names.find(|name| !["env", "busybox"].contains(name)).filter(|name| ["bash", "sh"].contains(name))
}

/// Puts `code` at the start of the line after the `#!` line, so that all lines keep their numbers.
pub fn insert(script: &str, code: &str) -> String {
    let (shebang, commands) = script.split_once('\n').unwrap_or((script, ""));
    format!("{shebang}\n{code}{commands}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_interpreter_counts_as_the_shell() {
        for (script, expected) in [
            ("#!/bin/bash\nmake", Some("bash")),
            ("#! /usr/bin/env sh", Some("sh")),
            ("#!/usr/bin/env -S LC_ALL=C bash -l\r\n", Some("bash")),
            ("#!/bin/busybox sh", Some("sh")),
            ("#!/usr/bin/env python3\nsh", None),
            ("#!/bin/zsh --emulate sh", None),
            ("#!", None),
            ("bash", None),
        ] {
            assert_eq!(shell(script), expected, "{script}");
        }
    }
}
