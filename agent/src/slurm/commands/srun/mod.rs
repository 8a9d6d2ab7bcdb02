//! `srun` inside a batch job: starts tasks on the job's machines, and exits with their highest exit code.

mod caller;
mod options;
#[cfg(test)]
mod recorded;
mod step;
mod terminal;

use std::env;

use hodei_slurm::options::Command::Step;
use hodei_slurm::{getopt::ParsedArgs, mpi};

use super::{Call, Failure, Outcome, print, print_error};
use crate::slurm::{
    mpi::environment::{self, Support},
    protocol::{InheritedLimits, Job, Program, Rank},
    variables::{VISIBLE_GPUS, Variables, gpu_variables},
};

pub(super) async fn run(call: Call) -> Outcome {
    caller::delegate_other_jobs(&call)?;
    let mut variables = caller::variables(&call.job)?;
    let options = options::parse(&call.words, &variables)?;
    if options.has("help") {
        let names: Vec<_> = Step.options().iter().map(|option| format!("  --{}\n", option.name)).collect();
        return print(&format!("Usage: srun [OPTIONS...] executable [args...]\n\n{}", names.concat()));
    }
    if options.get("mpi") == Some("list") {
        return print(mpi::TYPES);
    }

    let command_start = call.arguments.len() - options.operands.len();
    let words = call.arguments[command_start..].to_vec();
    if words.is_empty() {
        return Err("expected a command".to_owned().into());
    }
    if let Some(directory) = options.get("chdir") {
        env::set_current_dir(directory).map_err(|error| format!("--chdir={directory}: {error}"))?;
    }

    let demand = options::demand(&options, &variables, &call.job)?;
    if let Some(warning) = options::fewer_tasks_warning(&options, &variables, &call.job, &demand) {
        print_error(warning);
    }
    let mpi_support = mpi_support(&options, &call.job, demand.tasks)?;

    // Remove the values that are specific to this machine. Each machine adds its own when it starts the tasks.
    let path = call.directory.remove_from(variables.get("PATH").unwrap_or_default());
    variables.0.insert("PATH".into(), path);
    leave_gpus_to_members(&mut variables, &call.job, call.rank);
    let mut program = options::program(&options, variables, words)?;
    program.gpu_map = options::gpu_map(&options, &call.job, &demand)?;
    check_agents(&program, &call.job)?;
    terminal::configure(&mut program, &options, &call.job)?;
    program.directory = env::current_dir()?.into();
    program.inherited = InheritedLimits::of_this_process();
    environment::prepare(&mut program, &call.job, mpi_support);

    let exit_code = step::run(call, demand, program, options::limits(&options)?, options.has("quiet")).await?;
    if exit_code != 0 && mpi_support == Support::Unavailable {
        print_error("srun: if this is an MPI program, use mpirun: an agent of this job is older than Hodei 0.7");
    }
    Ok(exit_code)
}

/// Refuses the options that an agent from before MPI support would ignore.
fn check_agents(program: &Program, job: &Job) -> Result<(), Failure> {
    let has_old_agent = job.machines.iter().any(|machine| !machine.serves_mpi);
    for (option, is_used) in [("--preserve-env", program.preserves_counts), ("--gpu-bind", !program.gpu_map.is_empty())]
    {
        if is_used && has_old_agent {
            return Err(Failure::Refused(format!("{option} with an agent older than Hodei 0.7")));
        }
    }
    Ok(())
}

fn mpi_support(options: &ParsedArgs, job: &Job, tasks: u64) -> Result<Support, Failure> {
    match options.read("mpi", mpi::is_enabled) {
        // A single task accepts any value, because it needs no world.
        Err(problem) if tasks > 1 => Err(problem.into()),
        // The daemons of `mpirun` create a world of their own.
        Ok(None | Some(true)) if !options.has("external-launcher") => Ok(Support::of(job, tasks)),
        _ => Ok(Support::None),
    }
}

/// Removes the GPU variables unless the script has changed them. GPU ids differ between machines, so each member sets
/// its own.
fn leave_gpus_to_members(variables: &mut Variables, job: &Job, rank: Rank) {
    if variables.text(VISIBLE_GPUS).unwrap_or_default() == job.machines[rank].gpus.join(",") {
        for name in gpu_variables().filter(|name| name.ends_with("_VISIBLE_DEVICES")) {
            variables.remove(&name);
        }
    }
}
