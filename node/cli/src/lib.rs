//! The command line of Hodei, for operators and users. Most commands are a noun and a verb: `hodei-node job run`.
//! The binary adds the commands that run a node or work on its data directory.
//!
//! `commands/<noun>/<verb>.rs` has a command's arguments and its `run`. This module has what the commands share: the
//! global options, the connection to the cluster ([`client`]), the user's identity ([`identity`]), the printing of
//! results ([`output`]), the layout of `--help` ([`help`]) and the exit codes ([`exit`]).

pub mod client;
pub mod client_file;
mod commands;
pub mod exit;
pub mod help;
pub mod identity;
pub mod local_admin;
pub mod output;
mod pages;
pub mod renewal;
mod repeated;
pub mod typed_id;
pub mod usage;

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub use self::commands::{Command, signals::Signals, ui::proxy::Proxy};
use self::{commands::slurm, output::Format};

/// Hodei runs jobs on a fleet of machines. It needs no external database or coordinator.
#[derive(Debug, Parser)]
#[command(
    name = "hodei-node",
    version,
    propagate_version = true,
    disable_help_subcommand = true,
    mut_args = repeated::keep_last_value,
    mut_subcommands = repeated::keep_last_values
)]
#[command(
    after_help = "Try it:\n  hodei-node dev                             a whole cluster on this machine, until Ctrl-C\n  hodei-node job run -- echo hello           in another terminal\n\nJoin your group's cluster, with a token from its administrator:\n  hodei-node enroll HOST --token TOKEN"
)]
pub struct Cli<C: Subcommand> {
    /// Options of every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: C,
}

/// Options of every command.
#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Nodes to connect to, as comma-separated HOST:PORT [default: your default cluster]
    #[arg(
        long,
        global = true,
        env = "HODEI_SERVER",
        value_delimiter = ',',
        value_name = "A[,A]",
        hide_short_help = true,
        help_heading = "Global options"
    )]
    pub server: Vec<String>,
    /// Directory with your identity: ca.pem, cert.pem and key.pem [default: the one that `enroll` has stored]
    #[arg(
        long,
        global = true,
        env = "HODEI_IDENTITY",
        value_name = "DIR",
        hide_short_help = true,
        help_heading = "Global options"
    )]
    pub identity: Option<PathBuf>,
    /// Output format
    #[arg(
        long,
        short,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        help_heading = "Global options"
    )]
    pub output: Format,
    /// Timeout of one request, including retries on other nodes
    #[arg(long, global = true, default_value = "10s", value_parser = duration, value_name = "TIME", hide_short_help = true, help_heading = "Global options")]
    pub request_timeout: Duration,
}

impl<C: Subcommand> Cli<C> {
    /// Parses flags and environment. Exits the process if they are invalid.
    pub fn read() -> Self {
        let mut command = without_empty_variables(help::arrange(Self::command()), is_empty);
        let args = for_clap(&command, expand_slurm_symlink(std::env::args_os().collect()));

        let matches = command.try_get_matches_from_mut(&args).unwrap_or_else(|error| Self::exit_with_usage(&error));
        let cli = Self::from_arg_matches(&matches).unwrap_or_else(|error| Self::exit_with_usage(&error));

        let supports_csv = matches.subcommand_name() == Some("usage")
            || matches.subcommand_matches("job").and_then(clap::ArgMatches::subcommand_name) == Some("tasks");
        if cli.global.output == Format::Csv && !supports_csv {
            let failure = exit::Failure::bad_input(
                "output: expected table, json or quiet; only `job tasks` and `usage` have csv",
            );
            exit::print_failure(&failure, Format::Table);
            std::process::exit(failure.exit.into());
        }
        cli
    }

    /// Prints a usage error and exits. clap also returns `--help` and `--version` as errors, and prints those itself.
    fn exit_with_usage(error: &clap::Error) -> ! {
        let Some(failure) = usage::failure(error, &Self::command()) else { error.exit() };

        let words = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
        exit::print_failure(&failure, wanted_format(words));
        std::process::exit(failure.exit.into())
    }
}

/// Rewrites a call through a symlink, such as `squeue -h`, to `hodei-node slurm squeue -h`. Inside a batch job, the
/// job's own Slurm command takes over, and this function does not return.
fn expand_slurm_symlink(mut args: Vec<OsString>) -> Vec<OsString> {
    let program = args.first().and_then(|path| Path::new(path).file_name());
    if let Some(name) = slurm::NAMES.into_iter().find(|name| program == Some(name.as_ref())) {
        slurm::defer_to_job(name, &args[1..]);
        args.splice(..1, ["hodei-node", "slurm", name].map(OsString::from));
    }
    args
}

/// Prepares the arguments for clap. Slurm's commands parse their own arguments, and get them unchanged.
fn for_clap(command: &clap::Command, mut args: Vec<OsString>) -> Vec<OsString> {
    // A word such as `sbatch` may be the subcommand or the value of a flag. To tell which, parse the arguments up to
    // and including that word.
    let at = args.iter().position(|arg| slurm::NAMES.iter().any(|name| arg == name));
    let matches = at.and_then(|at| command.clone().try_get_matches_from(&args[..=at]).ok());
    let subcommand = matches.as_ref().and_then(clap::ArgMatches::subcommand_name);
    let (Some(at), Some(name @ ("slurm" | "sbatch"))) = (at, subcommand) else {
        return join_negative_values(args.into_iter());
    };

    let mut words = args.split_off(at + 1);
    // Without `--`, clap would take sbatch's `-o FILE` for the global `--output`. The other Slurm commands are external
    // subcommands, whose arguments clap does not parse.
    if name == "sbatch" && words.first().is_some_and(|word| word != "--help" && word != "-h") {
        words.insert(0, "--".into());
    }
    [join_negative_values(args.into_iter()), words].concat()
}

/// Joins a flag and its negative value: `--cpu=-1`. In `--cpu -1`, clap would take `-1` for an unknown flag.
fn join_negative_values(args: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let negative = |arg: &OsStr| matches!(arg.as_encoded_bytes(), [b'-', b'0'..=b'9' | b'.', ..]);
    let flag = |arg: &OsString| arg.as_encoded_bytes().starts_with(b"--") && !arg.as_encoded_bytes().contains(&b'=');

    let mut words: Vec<OsString> = Vec::new();
    let mut is_command = false;
    for arg in args {
        is_command |= arg == "--";
        match words.last_mut().filter(|last| !is_command && negative(&arg) && flag(last)) {
            Some(flag) => {
                flag.push("=");
                flag.push(arg);
            }
            None => words.push(arg),
        }
    }
    words
}

/// Finds the output format in arguments that clap has rejected. The last `--output` or `-o` before `--` wins.
fn wanted_format(args: impl Iterator<Item = String>) -> Format {
    let args: Vec<_> = args.take_while(|arg| arg != "--").collect();
    let after = |flag: &str| {
        args.iter().rposition(|arg| arg == flag).and_then(|at| args.get(at + 1).map(|value| (at, value.clone())))
    };
    let joined = |flag: &str| {
        let value = |arg: &'_ String| arg.strip_prefix(flag).filter(|value| !value.is_empty()).map(str::to_owned);
        args.iter().enumerate().rev().find_map(|(at, arg)| Some((at, value(arg)?)))
    };

    let last = [after("--output"), after("-o"), joined("--output="), joined("-o")]
        .into_iter()
        .flatten()
        .max_by_key(|(at, _)| *at);
    if last.is_some_and(|(_, format)| format == "json") { Format::Json } else { Format::Table }
}

/// Makes clap ignore environment variables that are empty.
fn without_empty_variables(command: clap::Command, is_empty: fn(&OsStr) -> bool) -> clap::Command {
    let command = command.mut_args(|arg| {
        if arg.get_env().is_some_and(is_empty) { arg.env(clap::builder::Resettable::Reset) } else { arg }
    });
    command.mut_subcommands(|sub| without_empty_variables(sub, is_empty))
}

fn is_empty(variable: &OsStr) -> bool {
    std::env::var_os(variable).is_some_and(|value| value.is_empty())
}

/// Parses a non-zero duration, such as `500ms`, `4s` or `1h30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    match hodei_common::duration::parse(text) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        _ => Err("expected a duration such as 500ms, 4s or 1h30m".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Cli = super::Cli<Command>;

    #[test]
    fn an_empty_variable_is_not_set() {
        let variables = |command: &clap::Command| command.get_arguments().filter(|arg| arg.get_env().is_some()).count();
        let command = without_empty_variables(Cli::command(), |name| name != "HODEI_IDENTITY");
        assert_eq!(variables(&Cli::command()), 2);
        assert_eq!(variables(&command), 1);
        assert!(Cli::command().get_subcommands().any(|sub| variables(sub) > 0));
        assert!(command.get_subcommands().all(|sub| variables(sub) == 0));
    }

    #[test]
    fn a_negative_value_is_a_value() {
        let words = |line: &str| join_negative_values(line.split(' ').map(OsString::from));
        assert_eq!(words("x --cpu -1 --b -.5s -- c --cpu -1"), ["x", "--cpu=-1", "--b=-.5s", "--", "c", "--cpu", "-1"]);
        for unchanged in ["x --a=b -1", "x y -1", "x --a -b -1", "x --a - b"] {
            assert_eq!(words(unchanged), unchanged.split(' ').collect::<Vec<_>>(), "{unchanged}");
        }
    }

    #[test]
    fn slurms_commands_get_their_words_unchanged() {
        let words = ["-o", "%i", "-h", "--version", "--time", "-1", "--", "slurm"];
        for start in ["/bin/sinfo", "hodei-node slurm sinfo", "hodei-node --server a:1 slurm sinfo"] {
            let args = start.split(' ').chain(words).map(OsString::from).collect();
            let cli = Cli::try_parse_from(for_clap(&Cli::command(), expand_slurm_symlink(args))).unwrap();
            let is_unchanged = |found: &[String]| found[0] == "sinfo" && found[1..] == words;
            assert!(matches!(&cli.command, Command::Slurm(slurm::Command::Named(it)) if is_unchanged(it)), "{cli:?}");
        }
    }

    #[test]
    fn the_format_of_errors_is_found_in_what_cannot_be_read() {
        let wanted = |line: &str| wanted_format(line.split(' ').map(str::to_owned));
        for json in ["x --output json --frob", "x -o json", "x --output=json", "x -ojson", "x -o quiet --output json"] {
            assert_eq!(wanted(json), Format::Json, "{json}");
        }
        for text in ["x", "x --output", "x --output json -o table", "x -- --output json"] {
            assert_eq!(wanted(text), Format::Table, "{text}");
        }
    }
}
