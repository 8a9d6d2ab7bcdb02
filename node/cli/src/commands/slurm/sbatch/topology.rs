//! The options about sockets, cores and threads. Hodei knows no topology and binds no tasks, so a worker is like a Slurm
//! node with one thread for each core. What remains of these options is their effect on the number of tasks.

use hodei_slurm::{
    options::Command,
    values::{MAX_COUNT, count},
};

use super::options::Settings;
use crate::exit::Failure;

/// The options whose product is the number of tasks on each machine.
const FACTORS: [&str; 3] = ["sockets-per-node", "cores-per-socket", "threads-per-core"];
/// The values of `--hint` that imply `--threads-per-core=1`.
const SINGLE_THREAD_HINTS: [&str; 3] = ["compute_bound", "memory_bound", "nomultithread"];

/// The tasks on each machine of a job with a fixed number of machines and no number of tasks. As in Slurm, `srun`
/// derives none.
pub fn tasks_per_machine(settings: &Settings) -> Result<Option<u64>, Failure> {
    if settings.command == Command::Srun {
        return Ok(None);
    }

    // A hint replaces the factors, unless an option about threads overrides the hint.
    let overrides_hint = settings.has("threads-per-core") || settings.has("ntasks-per-core");
    if let Some(hints) = settings.text("hint").filter(|_| !overrides_hint) {
        return Ok(hints.split(',').any(|hint| SINGLE_THREAD_HINTS.contains(&hint)).then_some(1));
    }

    let mut tasks = None;
    for setting in FACTORS.into_iter().filter_map(|name| settings.get(name)) {
        let product = tasks.unwrap_or(1) * count(&setting.value).map_err(|problem| setting.reject(problem))?;
        if product > MAX_COUNT {
            return Err(setting.reject("expected at most 1,000,000 tasks on each machine"));
        }
        tasks = Some(product);
    }
    Ok(tasks)
}

/// Warns of the options with which Slurm may take more machines than Hodei, for a job that allows more.
pub fn spreading_warnings(settings: &Settings, tasks_per_machine: u64) -> Vec<String> {
    let number = |name| count(settings.text(name)?).ok();
    let sockets = number("sockets-per-node").unwrap_or(1);
    let exceeds_sockets = number("ntasks-per-socket").is_some_and(|tasks| tasks * sockets < tasks_per_machine);

    let ignored = [settings.get("ntasks-per-socket").filter(|_| exceeds_sockets), settings.get("spread-job")];
    let problem = "ignored: the job gets the fewest machines that fit; to get more, give one number for --nodes";
    ignored.into_iter().flatten().map(|setting| setting.message(problem)).collect()
}

pub fn core_spec_warning(settings: &Settings) -> Option<String> {
    let problem = "ignored: Hodei reserves no cores for the system; to get whole machines, give --exclusive";
    settings.get("core-spec").map(|setting| setting.message(problem))
}
