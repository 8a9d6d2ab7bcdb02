//! Generates the command reference from the texts of `--help`, and compares it with the files. In `docs/reference`,
//! `commands.md` is the index, and `commands/` has a page for each group of commands.

use std::{collections::BTreeMap, env, fs, path::Path};

use clap::{Arg, Command, CommandFactory as _, builder::StyledStr};
use hodei_cli::help::{COMMAND_GROUPS, arrange};

use super::Cli;

const UPDATE_COMMAND: &str = "UPDATE_GOLDENFILES=1 cargo test --bin hodei-node reference";
const INDEX_INTRODUCTION: &str = "These pages have the `--help` of every command. [Command line](command-line.md) explains names, output and exit codes.";
const GROUP_INTRODUCTION: &str =
    "The [command reference](../commands.md) lists the other commands and the global options.";

fn text(styled: Option<&StyledStr>) -> String {
    styled.map_or_default(ToString::to_string)
}

/// Escapes what Markdown would interpret in a table cell. Code spans stay.
fn cell(text: &str) -> String {
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<").replace('~', "\\~"),
        _ => part.to_owned(),
    };
    let parts: Vec<_> = text.split('`').enumerate().map(escape).collect();
    parts.join("`").replace('|', "\\|").replace('\n', " ")
}

/// The subcommands in the order of the help.
fn subcommands<'a>(command: &'a Command, path: &[&str]) -> Vec<&'a Command> {
    let Some((_, groups)) = COMMAND_GROUPS.iter().find(|(grouped, _)| *grouped == path) else {
        return command.get_subcommands().filter(|sub| !sub.is_hide_set()).collect();
    };
    let names = groups.iter().flat_map(|(_, names)| names.iter());
    names.filter_map(|name| command.find_subcommand(name)).collect()
}

fn argument_row(arg: &Arg) -> String {
    let short = arg.get_short().map_or_default(|short| format!("-{short}, "));
    let mut meaning = text(arg.get_long_help().or(arg.get_help()));
    let mut add = |label: &str, values: Vec<String>| {
        if values.iter().any(|value| !value.is_empty()) {
            meaning += &format!(" [{label}: {}]", values.join(", "));
        }
    };
    if arg.get_action().takes_values() {
        add("values", arg.get_possible_values().iter().map(|value| value.get_name().to_owned()).collect());
        add("default", arg.get_default_values().iter().map(|value| value.display().to_string()).collect());
    }
    add("env", arg.get_env().iter().map(|name| name.display().to_string()).collect());
    add("alias", arg.get_visible_aliases().iter().flatten().map(|alias| format!("--{alias}")).collect());
    format!("| {} | {} |\n", cell(&format!("`{short}{arg}`")), cell(&meaning))
}

/// Whether an argument belongs to all commands or to one.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Global,
    Local,
}

/// A table for each heading.
fn argument_tables(command: &Command, scope: Scope) -> String {
    let is_built_in = |arg: &Arg| matches!(arg.get_long(), Some("help" | "version"));
    let is_shown =
        |arg: &&Arg| !arg.is_hide_set() && !is_built_in(arg) && arg.is_global_set() == (scope == Scope::Global);
    let mut arguments: Vec<_> = command.get_arguments().filter(is_shown).collect();
    arguments.sort_by_key(|arg| !arg.is_positional());
    let mut tables = String::new();
    for group in arguments.chunk_by(|one, next| one.get_help_heading() == next.get_help_heading()) {
        tables += &format!("\n| {} | |\n| --- | --- |\n", group[0].get_help_heading().unwrap_or("Arguments"));
        tables.extend(group.iter().copied().map(argument_row));
    }
    tables
}

/// Links to the sections of these subcommands of `path`. `file` is empty if they are on the same page.
fn command_table(heading: &str, commands: &[&Command], path: &[&str], file: &str) -> String {
    let mut table = format!("\n| {heading} | |\n| --- | --- |\n");
    for command in commands {
        let words = [path, &[command.get_name()]].concat();
        let about = cell(&text(command.get_about()));
        table += &format!("| [`{}`]({file}#{}) | {about} |\n", words.join(" "), words.join("-"));
    }
    table
}

fn notes(command: &Command) -> String {
    let notes = text(command.get_after_long_help().or(command.get_after_help()));
    if notes.is_empty() { notes } else { format!("\n```text\n{}\n```\n", notes.trim_end()) }
}

fn section(command: &Command, path: &[&str]) -> String {
    let level = if path.len() == 1 { "##" } else { "###" };
    let mut page = format!("\n{level} {}\n\n{}.\n", path.join(" "), cell(&text(command.get_about())));

    if command.has_subcommands() {
        page += &command_table("Commands", &subcommands(command, path), path, "");
    } else {
        page += &format!("\n```text\n{}\n```\n", command.clone().render_usage());
    }
    page += &argument_tables(command, Scope::Local);
    page += &notes(command);

    for sub in subcommands(command, path) {
        page += &section(sub, &[path, &[sub.get_name()]].concat());
    }
    page
}

fn page_header(title: &str, introduction: &str) -> String {
    format!("# {title}\n\n<!-- Generated from --help. To update it: {UPDATE_COMMAND} -->\n\n{introduction}\n")
}

fn group_page(heading: &str, commands: &[&Command]) -> String {
    let mut page = page_header(&format!("Commands: {heading}"), GROUP_INTRODUCTION);
    page += &command_table("Commands", commands, &[], "");
    page.extend(commands.iter().map(|command| section(command, &[command.get_name()])));
    page
}

/// All pages, by their path in `docs/reference`.
fn pages(root: &Command) -> BTreeMap<String, String> {
    let (_, groups) = COMMAND_GROUPS.iter().find(|(path, _)| path.is_empty()).unwrap();
    let mut pages = BTreeMap::new();
    let mut index = page_header("Command reference", INDEX_INTRODUCTION);

    for (heading, names) in *groups {
        let file = format!("commands/{}.md", heading.to_lowercase().replace(' ', "-"));
        let commands: Vec<_> = names.iter().filter_map(|name| root.find_subcommand(name)).collect();
        index += &command_table(heading, &commands, &[], &file);
        pages.insert(file, group_page(heading, &commands));
    }

    index += &argument_tables(root, Scope::Global);
    index += &notes(root);
    pages.insert("commands.md".to_owned(), index);
    pages
}

#[test]
fn the_command_reference_is_that_of_the_help() {
    let mut root = arrange(Cli::command());
    root.build();
    let pages = pages(&root);
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");

    for (file, page) in &pages {
        if env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(docs.join(file), page).unwrap();
        }
        let is_current = fs::read_to_string(docs.join(file)).is_ok_and(|stored| stored == *page);
        assert!(is_current, "docs/reference/{file} is out of date: {UPDATE_COMMAND}");
    }

    for entry in fs::read_dir(docs.join("commands")).unwrap() {
        let file = format!("commands/{}", entry.unwrap().file_name().display());
        assert!(pages.contains_key(&file), "docs/reference/{file} belongs to no group of --help: delete it");
    }
}
