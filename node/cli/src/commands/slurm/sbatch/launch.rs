//! Makes a batch script the command of a job, in the [`Form`] that the workers can run.

use hodei_api_types::jobfile::{self, Command, Constraint, Preference};
use hodei_slurm::{
    batch::{AGENT_VERSION, Batch, INTERACTIVE_AGENT_VERSION, MPI_AGENT_VERSION, VARIABLE},
    gpu_binding, values,
};
use hodei_state::agent;

use super::{
    SCRIPT, frozen,
    options::Settings,
    placement::{AGENT_LEVEL, Fleet},
    request::Request,
    script::Script,
};
use crate::exit::Failure;

const UPGRADE_ADVICE: &str =
    "finish the upgrade first: upgrade the agents, and run `hodei-node cluster upgrade finalize`";

/// What emulates Slurm inside a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// The agent itself, from release 0.6 on.
    Agent,
    /// Shell scripts that are embedded in the job's spec, for older agents. See [`frozen`].
    Frozen,
}

impl Form {
    /// Chooses [`Self::Agent`] if possible. Falls back to the shell scripts of [`Self::Frozen`] while the cluster can
    /// still be rolled back, or if a worker that fits the job has an old agent. Workers that join later are assumed to
    /// have new agents.
    ///
    /// `agent_feature` names a feature of the job that the scripts lack. Such a job is restricted to workers with new
    /// agents if enough of them fit, and rejected otherwise.
    fn choose(fleet: &Fleet, request: &Request, agent_feature: Option<&str>) -> Result<Self, Failure> {
        let (new, old): (Vec<_>, Vec<_>) = fleet.fitting(request).partition(|worker| Fleet::has_new_agent(worker));
        let can_avoid_old_agents =
            old.is_empty() || (agent_feature.is_some() && new.len() as u64 >= request.resources.machines);

        match agent_feature {
            _ if fleet.feature_level >= AGENT_LEVEL && can_avoid_old_agents => Ok(Self::Agent),
            None => Ok(Self::Frozen),
            Some(agent_feature) => {
                Err(Failure::bad_input(format!("{agent_feature} needs Hodei 0.6 everywhere; {UPGRADE_ADVICE}")))
            }
        }
    }
}

/// A script, and how it is run.
#[derive(Debug)]
pub struct Launch {
    pub script: Script,
    pub batch: Batch,
    /// A feature of the job that only [`Form::Agent`] supports, such as `--exclusive`. Error messages quote it.
    pub agent_feature: Option<&'static str>,
    /// Likewise, a feature that needs [`INTERACTIVE_AGENT_VERSION`], such as `salloc`.
    pub interactive_feature: Option<&'static str>,
}

impl Launch {
    pub fn new(settings: &Settings, script: Script, request: &Request) -> Result<Self, Failure> {
        if script.interpreter().is_none() {
            let message = format!("{}, line 1: expected an interpreter, such as #!/bin/bash", script.source);
            return Err(Failure::bad_input(message).with_field(SCRIPT));
        }

        let file = |pattern: &str| if pattern.is_empty() { Err("expected a file") } else { Ok(pattern.to_owned()) };
        let default = if request.file.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
        let appends = settings.read("open-mode", |mode| match mode {
            "append" | "truncate" => Ok(mode == "append"),
            _ => Err("expected append or truncate"),
        })?;
        let notice = settings.read("signal", values::warning_signal)?;

        let batch = Batch {
            source: script.source.clone(),
            arguments: script.arguments.clone(),
            output: settings.read("output", file)?.unwrap_or_else(|| default.to_owned()),
            error: settings.read("error", file)?,
            input: settings.read("input", file)?.filter(|input| input != "/dev/null" && input != "none"),
            appends: appends.unwrap_or(false),
            umask: request.umask,
            logs_in: request.exports.logs_in,
            no_requeue: request.file.retry.max_attempts == Some(1),
            limit_seconds: request.file.timeout.as_ref().map_or(0, |limit| limit.0 / 1_000),
            notice,
            // Set in `add_to`, because placement may still change the number of machines.
            memory_mb: 0,
            keeps_exit_code: false,
            is_exclusive: request.resources.is_exclusive,
            ..request.inherited.batch()
        };

        let binding = request.resources.variables.contains_key(gpu_binding::VARIABLE).then_some("--gpu-bind");
        let agent_feature = if batch.is_exclusive {
            Some("--exclusive")
        } else if batch.input.is_some() {
            Some("--input")
        } else {
            binding
        };
        Ok(Self { script, batch, agent_feature, interactive_feature: binding })
    }

    /// Sets the job's command. Call this after [`Fleet::place`], because the [`Form`] depends on which workers fit.
    pub fn add_to(
        mut self,
        request: &mut Request,
        settings: &Settings,
        fleet: &Fleet,
        warnings: &mut Vec<String>,
    ) -> Result<Form, Failure> {
        let version = match self.interactive_feature {
            None => AGENT_VERSION,
            Some(_) if fleet.supports_interactive(request) => INTERACTIVE_AGENT_VERSION,
            Some(feature) => {
                return Err(Failure::bad_input(format!("{feature} needs Hodei 0.7 everywhere; {UPGRADE_ADVICE}")));
            }
        };

        self.batch.memory_mb = request.resources.memory_mb;
        let gang_feature = (request.resources.machines > 1).then_some("a batch job on several machines");
        let form = Form::choose(fleet, request, self.agent_feature.or(gang_feature))?;
        if fleet.fitting(request).any(|worker| fleet.isolates(worker)) {
            warnings.extend(request.temporary_outputs(&self.batch));
        }

        match form {
            Form::Frozen => frozen::add_to(request, settings, &self.script, &self.batch, warnings),
            Form::Agent => {
                let preference = mpi_preference(fleet, request);
                request.file.preferences.extend(preference);

                let hodei_state::spec::Constraint { attribute, operator, value } = agent::at_least(version);
                let file = &mut request.file;
                file.constraints.push(Constraint { attribute, operator, value });
                file.env.insert(VARIABLE.to_owned(), self.batch.encode());
                file.command = Some(Command::Script(jobfile::Script { interpreter: None, content: self.script.text }));
            }
        }
        Ok(form)
    }
}

/// Steers a job of several tasks away from agents without MPI. It may still run there, because it may not use MPI.
fn mpi_preference(fleet: &Fleet, request: &Request) -> Option<Preference> {
    let has_old_agent = fleet.fitting(request).any(|worker| agent::version(&worker.labels) < MPI_AGENT_VERSION);
    let hodei_state::spec::Constraint { attribute, operator, value } = agent::at_least(MPI_AGENT_VERSION);
    (request.resources.tasks > 1 && has_old_agent).then_some(Preference { attribute, operator, value, weight: 100 })
}
