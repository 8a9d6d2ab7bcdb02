//! Parses the options of `sbatch`, `salloc` and `srun`. Flags override variables, which override directives. Each value
//! remembers its origin, for error messages.

use std::{collections::BTreeMap, fmt::Display};

use hodei_slurm::{
    getopt::{self, OptionErrorKind},
    options::{self, Command},
};

use super::{
    OPTIONS, input_variables,
    script::{self, Line, Script},
};
use crate::{commands::job::submission::here::Variables, exit::Failure};

/// Options that an empty value unsets, as in `--dependency=$EARLIER` with an empty variable.
const MAY_BE_EMPTY: [&str; 5] = ["constraint", "dependency", "exclude", "nodelist", "partition"];
pub const MEMORY: [&str; 3] = ["mem", "mem-per-cpu", "mem-per-gpu"];
pub const GPUS: [&str; 4] = ["gres", "gpus", "gpus-per-node", "gpus-per-task"];
/// Groups of options that set the same thing. An option overrides all options of its group in sources of lower
/// precedence: the flag `--mem` cancels `#SBATCH --mem-per-cpu`.
const ALTERNATIVES: [&[&str]; 3] = [&MEMORY, &GPUS, &["requeue", "no-requeue"]];

#[derive(Debug)]
pub struct Setting {
    pub name: &'static str,
    pub value: String,
    origin: String,
}

impl Setting {
    /// Formats a message about this option, prefixed with its origin, name and value.
    pub fn message(&self, problem: impl Display) -> String {
        format!("{}: --{}={}: {problem}", self.origin, self.name, self.value.escape_debug())
    }

    pub fn reject(&self, problem: impl Display) -> Failure {
        Failure::bad_input(self.message(problem)).with_field(format!("--{}", self.name))
    }
}

/// The options from one source (the command line, the environment or a directive), in their order.
#[derive(Debug, Default)]
pub struct Flags(Vec<Setting>);

impl Flags {
    /// Returns the options, and the operands that follow them.
    pub fn parse(command: Command, words: &[String], origin: &str) -> Result<(Self, Vec<String>), Failure> {
        let parsed = command.parse(words).map_err(|error| {
            let advice = match error.kind {
                OptionErrorKind::Unknown => format!("; `{} --help` lists the supported options", command.name()),
                _ => String::new(),
            };
            let failure = Failure::bad_input(format!("{origin}: {error}{advice}"));
            if options::is_unsupported(&error) { failure } else { failure.with_field(OPTIONS) }
        })?;

        let settings =
            parsed.options.into_iter().map(|(name, value)| Setting { name, value, origin: origin.to_owned() });
        Ok((Self(settings.collect()), parsed.operands))
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.iter().any(|flag| flag.name == name)
    }

    pub fn has_value(&self, name: &str, value: &str) -> bool {
        self.0.iter().any(|flag| flag.name == name && flag.value == value)
    }

    /// The command of `--wrap`.
    pub fn wrapped(&self) -> Option<&str> {
        self.0.iter().rfind(|flag| flag.name == "wrap").map(|flag| flag.value.as_str())
    }

    fn from_directive(directive: &str, origin: &str) -> Result<Self, Failure> {
        let reject = |problem: &str| Failure::bad_input(format!("{origin}: {problem}"));
        let words = script::words(directive).ok_or_else(|| reject("a quote is not closed"))?;
        let (flags, operands) = Self::parse(Command::Sbatch, &words, origin)?;

        match operands.first() {
            _ if flags.has("wrap") => Err(reject("--wrap: expected on the command line")),
            None => Ok(flags),
            Some(stray) if stray.is_ascii() => {
                Err(reject(&format!("expected an option or a # comment, not {stray:?}")))
            }
            Some(stray) => {
                Err(reject(&getopt::Error { word: stray.clone(), kind: OptionErrorKind::NotAscii }.to_string()))
            }
        }
    }

    fn from_variables(command: Command, variables: &Variables) -> Self {
        let setting = |&(variable, name): &(&str, &'static str)| {
            let value = variables.get(variable).filter(|value| !value.is_empty())?;
            let is_switch = command.options().iter().any(|option| option.name == name && option.is_switch());
            let is_off = is_switch && ["0", "no"].contains(&value.as_str());
            (!is_off).then(|| Setting { name, value: value.clone(), origin: variable.to_owned() })
        };
        Self(input_variables::of(command).iter().filter_map(setting).collect())
    }
}

/// The effective options, merged from all sources.
#[derive(Debug)]
pub struct Settings {
    pub command: Command,
    by_name: BTreeMap<&'static str, Setting>,
}

impl Settings {
    /// Merges the options of `sbatch`. Also returns warnings about ignored lines and variables that look like options.
    pub fn merge(script: &Script, variables: &Variables, flags: Flags) -> Result<(Self, Vec<String>), Failure> {
        // `inactive_lines` collects the numbers of the #SBATCH lines that Slurm would ignore. `foreign_line` is the
        // number of the first line with a directive of another scheduler.
        let mut directives = Vec::new();
        let mut inactive_lines = Vec::new();
        let mut foreign_line = None;
        let mut warnings = Vec::new();
        let origin = |number| format!("{}, line {number}", script.source);
        for (number, line) in script.lines() {
            match line {
                Line::Directive(text) => {
                    let Flags(options) = Flags::from_directive(text, &origin(number))?;
                    directives.extend(options);
                }
                Line::Foreign => foreign_line = foreign_line.or(Some(number)),
                Line::Inactive => inactive_lines.push(number.to_string()),
            }
        }

        let is_unknown = |name: &str| {
            name.starts_with("SBATCH_") && input_variables::of(Command::Sbatch).iter().all(|(known, _)| *known != name)
        };
        let unknown = variables.iter().filter(|(name, value)| is_unknown(name) && !value.is_empty());
        warnings.extend(unknown.map(|(name, _)| format!("the variable {name} is ignored")));

        let mut settings = Self { command: Command::Sbatch, by_name: BTreeMap::new() };
        for Flags(source) in [Flags(directives), Flags::from_variables(Command::Sbatch, variables), flags] {
            settings.apply(source);
        }

        if let Some(number) = foreign_line
            && !settings.has("ignore-pbs")
        {
            return Err(Failure::bad_input(format!("{}: expected #SBATCH, or --ignore-pbs", origin(number))));
        }
        if !inactive_lines.is_empty() {
            let rule = "#SBATCH counts only at the start of a line, before the first command";
            warnings.push(format!(
                "{}, line {}: ignored, as in Slurm: {rule}",
                script.source,
                inactive_lines.join(", ")
            ));
        }
        Ok((settings, warnings))
    }

    /// Merges the options of `srun` or `salloc`.
    pub fn without_script(command: Command, variables: &Variables, flags: Flags) -> Self {
        let mut settings = Self { command, by_name: BTreeMap::new() };
        settings.apply(Flags::from_variables(command, variables).0);
        settings.apply(flags.0);
        settings
    }

    /// Adds the options of a source, which override those added before.
    fn apply(&mut self, source: Vec<Setting>) {
        for names in ALTERNATIVES.iter().filter(|names| source.iter().any(|setting| names.contains(&setting.name))) {
            self.by_name.retain(|name, _| !names.contains(name));
        }
        for mut setting in source {
            // Mail types add up instead, because scripts often have a line for each.
            if setting.name == "mail-type"
                && let Some(earlier) = self.by_name.get(setting.name)
            {
                setting.value = format!("{},{}", earlier.value, setting.value);
            }
            self.by_name.insert(setting.name, setting);
        }
        self.by_name.retain(|name, setting| !setting.value.is_empty() || !MAY_BE_EMPTY.contains(name));
    }

    pub fn get(&self, name: &str) -> Option<&Setting> {
        debug_assert!(options::exists(name), "{name}");
        self.by_name.get(name)
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).map(|setting| setting.value.as_str())
    }

    /// Parses the value of an option, if it is given.
    pub fn read<T, E: Display>(&self, name: &str, parse: impl Fn(&str) -> Result<T, E>) -> Result<Option<T>, Failure> {
        self.get(name).map(|setting| parse(&setting.value).map_err(|problem| setting.reject(problem))).transpose()
    }
}
