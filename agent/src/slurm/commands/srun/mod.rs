//! `srun` inside a batch job: starts tasks on the job's machines, and exits with their highest exit code.

mod options;
mod step;

use std::{
    env,
    ffi::OsStr,
    path::Path,
    process::{Command, Stdio},
};

use hodei_slurm::getopt::ParsedArgs;

use super::{Call, Failure, Outcome, print};
use crate::slurm::{
    exec,
    protocol::{InheritedLimits, Job, Rank},
    variables::{VISIBLE_GPUS, Variables, gpu_variables},
};

pub(super) async fn run(call: Call) -> Outcome {
    let mut variables = Variables::of_this_process();
    let options = options::parse(&call.words, &variables)?;
    if options.has("help") {
        let names: Vec<_> = options::accepted().iter().map(|option| format!("  --{}\n", option.name)).collect();
        return print(&format!("Usage: srun [OPTIONS...] executable [args...]\n\n{}", names.concat()));
    }
    if options.get("mpi") == Some("list") {
        return print("MPI plugin types are...\n\tnone\n");
    }

    let command_start = call.arguments.len() - options.operands.len();
    let words = call.arguments[command_start..].to_vec();
    let name = words.first().ok_or_else(|| "expected a command".to_owned())?;
    if let Some(directory) = options.get("chdir") {
        env::set_current_dir(directory).map_err(|error| format!("--chdir={directory}: {error}"))?;
    }

    let demand = options::demand(&options, &variables, &call.job)?;
    if demand.tasks > 1 && needs_pmi(&options, name) {
        let command = options.operands.join(" ");
        return Err(Failure::Refused(format!("several tasks with MPI; use `mpirun -n {} {command}`", demand.tasks)));
    }

    // Remove the values that are specific to this machine. Each machine adds its own when it starts the tasks.
    let path = call.directory.remove_from(variables.get("PATH").unwrap_or_default());
    variables.0.insert("PATH".into(), path);
    leave_gpus_to_members(&mut variables, &call.job, call.rank);
    let mut program = options::program(&options, variables, words)?;
    program.directory = env::current_dir()?.into();
    program.inherited = InheritedLimits::of_this_process();

    step::run(call, demand, program, options::limits(&options)?, options.has("quiet")).await
}

/// Whether the program is an MPI program, which expects `srun` to provide a PMI (Process Management Interface) server.
/// Hodei has none, so each task would believe that it is the only MPI rank.
fn needs_pmi(options: &ParsedArgs, name: &OsStr) -> bool {
    let links_mpi = |program: &Path| {
        let libraries = Command::new("ldd").arg(program).stdin(Stdio::null()).output();
        libraries.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).contains("libmpi"))
    };
    options.get("mpi").is_some_and(|kind| kind != "none") || links_mpi(&exec::find(name))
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
