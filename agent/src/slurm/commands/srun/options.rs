//! Reads the options of `srun`. As in Slurm, the job's variables are their defaults.

use std::{ffi::OsString, time::Duration};

use hodei_slurm::{
    getopt::ParsedArgs,
    gpu_binding::GpuBinding,
    hostlist,
    options::{Command, is_unsupported},
    values::{self, count, mebibytes},
};

use crate::slurm::{
    commands::Failure,
    protocol::{Demand, Gpus, Input, Job, Memory, Program, Rank},
    variables::Variables,
};

/// Options that can also be set through an environment variable.
const VARIABLES: &[(&str, &str)] = &[
    ("chdir", "SLURM_REMOTE_CWD"),
    ("chdir", "SLURM_WORKING_DIR"),
    ("cpus-per-task", "SRUN_CPUS_PER_TASK"),
    ("distribution", "SLURM_DISTRIBUTION"),
    ("error", "SLURM_STDERRMODE"),
    ("error", "SRUN_ERROR"),
    ("exact", "SLURM_EXACT"),
    ("exclusive", "SLURM_EXCLUSIVE"),
    ("export", "SLURM_EXPORT_ENV"),
    ("export", "SRUN_EXPORT_ENV"),
    ("gpu-bind", "SLURM_GPU_BIND"),
    ("gres", "SLURM_STEP_GRES"),
    ("input", "SLURM_STDINMODE"),
    ("input", "SRUN_INPUT"),
    ("kill-on-bad-exit", "SLURM_KILL_BAD_EXIT"),
    ("label", "SLURM_LABELIO"),
    ("mpi", "SLURM_MPI_TYPE"),
    ("open-mode", "SLURM_OPEN_MODE"),
    ("output", "SLURM_STDOUTMODE"),
    ("output", "SRUN_OUTPUT"),
    ("overcommit", "SLURM_OVERCOMMIT"),
    ("overlap", "SLURM_OVERLAP"),
    ("time", "SLURM_TIMELIMIT"),
    ("unbuffered", "SLURM_UNBUFFEREDIO"),
    ("wait", "SLURM_WAIT"),
];
/// The variables that tasks keep without `--export=ALL`.
const ALWAYS_EXPORTED: [&str; 5] = ["SLURM", "HODEI_", "CUDA_VISIBLE_DEVICES=", "TMPDIR=", "PATH="];

pub fn parse(words: &[String], variables: &Variables) -> Result<ParsedArgs, Failure> {
    let mut parsed = Command::Step.parse(words).map_err(|error| match is_unsupported(&error) {
        true => Failure::Refused(error.word),
        false => Failure::Error(error.to_string()),
    })?;

    // Put options from variables first, so that the command line overrides them.
    let inherited = VARIABLES.iter().filter_map(|&(option, name)| {
        let value = variables.text(name)?;
        // For `--input`, 0 is a task's number.
        let is_off = ["0", "no"].contains(&value) && option != "input";
        (!is_off).then(|| (option, value.to_owned()))
    });
    parsed.options.splice(..0, inherited);

    // Planes of one task are the cyclic distribution.
    for (name, value) in &mut parsed.options {
        if *name == "distribution" && value == "plane=1" {
            "cyclic".clone_into(value);
        }
    }
    Ok(parsed)
}

/// The conditions under which `srun` kills its tasks.
#[derive(Debug, Default)]
pub struct Limits {
    pub kills_on_failure: bool,
    pub time: Option<Duration>,
    /// How long the other tasks may run after the first one has exited.
    pub wait: Option<Duration>,
}

pub fn limits(options: &ParsedArgs) -> Result<Limits, Failure> {
    let minutes = options.read("time", values::minutes)?.filter(|minutes| *minutes > 0);
    let seconds = options.read("wait", str::parse::<u32>)?.filter(|seconds| *seconds > 0);
    Ok(Limits {
        kills_on_failure: options.get("kill-on-bad-exit").is_some_and(|value| value != "0"),
        time: minutes.map(|minutes| Duration::from_secs(minutes * 60)),
        wait: seconds.map(|seconds| Duration::from_secs(seconds.into())),
    })
}

/// Computes the tasks, cores, GPUs and memory that a step requests, from its options and the job's variables.
pub fn demand(options: &ParsedArgs, variables: &Variables, job: &Job) -> Result<Demand, Failure> {
    let mut demand = shape(options, variables, job)?;
    demand.gpus = gpus(options, variables, job, &demand)?;

    let per_gpu = options.read("cpus-per-gpu", count)?.map(|cores| match demand.gpus {
        Gpus::PerTask(gpus) => cores * gpus,
        Gpus::PerMachine(gpus) => (cores * gpus * demand.machines).div_ceil(demand.tasks),
        Gpus::Shared => cores,
    });
    let explicit_cores = options.read("cpus-per-task", count)?.or(per_gpu);
    demand.cores_per_task = explicit_cores.or(variables.number("SLURM_CPUS_PER_TASK")).unwrap_or(1);
    demand.min_cores_per_task = if options.has("overcommit") { 0 } else { explicit_cores.unwrap_or(1) };

    // `--external-launcher` starts MPI's daemons. They must not reserve the cores that their own tasks will use.
    demand.overlaps = ["overlap", "oversubscribe", "external-launcher"].iter().any(|name| options.has(name));

    let memory_per_machine = options.read("mem", mebibytes)?.map(Memory::PerMachine);
    let memory_per_core = options.read("mem-per-cpu", mebibytes)?.map(Memory::PerCore);
    let memory_per_gpu = options.read("mem-per-gpu", mebibytes)?.map(Memory::PerGpu);
    demand.memory = memory_per_machine.or(memory_per_core).or(memory_per_gpu).unwrap_or_default();

    // In `--distribution=A:B:C`, only A concerns machines. B and C concern sockets and cores, and are ignored.
    demand.is_cyclic = match options.get("distribution").and_then(|value| value.split([':', ',']).next()) {
        Some("cyclic") => true,
        Some("block" | "*") | None => false,
        Some(_) if demand.machines == 1 => false,
        Some(other) => return Err(Failure::Refused(format!("--distribution={other}"))),
    };
    Ok(demand)
}

/// Warns if Slurm would start more tasks: without any number of tasks, it fills the job's cores with those of `-c`.
pub fn fewer_tasks_warning(
    options: &ParsedArgs,
    variables: &Variables,
    job: &Job,
    demand: &Demand,
) -> Option<&'static str> {
    let has_count = options.has("ntasks") || options.has("ntasks-per-node") || variables.get("SLURM_NTASKS").is_some();
    let has_spare_cores = job.machines.iter().any(|machine| machine.cores / demand.cores_per_task.max(1) > 1);
    let warning = "srun: warning: --cpus-per-task starts one task on each node, but Slurm would fill the job's cores; \
        give --ntasks";
    (options.has("cpus-per-task") && !has_count && has_spare_cores && !options.has("quiet")).then_some(warning)
}

/// Determines how many tasks the step has, and on how many and which machines they may run.
fn shape(options: &ParsedArgs, variables: &Variables, job: &Job) -> Result<Demand, Failure> {
    let required = ranks(options, "nodelist", job)?;
    let excluded = ranks(options, "exclude", job)?;
    let first = options.read("relative", str::parse::<Rank>)?.unwrap_or(0);
    let mut allowed: Vec<_> = (first..job.machines.len()).filter(|rank| !excluded.contains(rank)).collect();

    // Explicit options take precedence over the values that are inherited from the job.
    let explicit_tasks = options.read("ntasks", count)?;
    let explicit_per_machine = options.read("ntasks-per-node", count)?;
    let explicit_machines = options.read("nodes", values::nodes)?;
    let inherited_per_machine = variables.number("SLURM_NTASKS_PER_NODE").filter(|_| explicit_tasks.is_none());
    let tasks_per_machine = explicit_per_machine.or(inherited_per_machine);

    // The number of machines: `--nodes`, or else as many as the tasks need, or else inherited, or else those of
    // `--nodelist`, or else all.
    let needed = explicit_tasks.zip(explicit_per_machine).map(|(tasks, per_machine)| tasks.div_ceil(per_machine));
    let listed = if required.is_empty() { u64::MAX } else { required.len() as u64 };
    let inherited_machines = variables.number("SLURM_NNODES").unwrap_or(listed).min(allowed.len() as u64);
    let default_machines = needed.unwrap_or(inherited_machines).max(required.len() as u64);
    let machines = explicit_machines.unwrap_or(default_machines).max(1);

    // The number of tasks: `--ntasks`, or else derived from the other options, or else inherited.
    let to_fill_machines = tasks_per_machine.map(|tasks| tasks * machines);
    let derived_tasks = to_fill_machines.filter(|_| explicit_per_machine.is_some() || explicit_machines.is_some());
    let inherited_tasks = variables.number("SLURM_NTASKS").filter(|tasks| *tasks > 0).or(to_fill_machines);
    let tasks = explicit_tasks.or(derived_tasks).or(inherited_tasks).unwrap_or(machines);
    let machines = machines.min(tasks);

    // If `--nodelist` names more machines than the step uses, it only restricts the choice.
    let is_nodelist_larger = required.len() as u64 > machines;
    if is_nodelist_larger {
        allowed.retain(|rank| required.contains(rank));
    }
    let is_satisfiable = machines <= allowed.len() as u64 && required.iter().all(|rank| allowed.contains(rank));
    if !is_satisfiable {
        return Err(
            format!("{machines} nodes requested, but the step may use only {} of this job", allowed.len()).into()
        );
    }

    let required = if is_nodelist_larger { Vec::new() } else { required };
    let tasks_per_machine = tasks_per_machine.filter(|max_tasks| max_tasks * machines >= tasks);
    Ok(Demand { tasks, machines, tasks_per_machine, allowed, required, ..Demand::default() })
}

/// The ranks of the machines that an option lists. If workers share a name, each mention selects the next one.
fn ranks(options: &ParsedArgs, option: &str, job: &Job) -> Result<Vec<Rank>, Failure> {
    let mut ranks = Vec::new();
    for name in options.read(option, hostlist::expand)?.unwrap_or_default() {
        let has_name = |rank: &Rank| {
            let machine = &job.machines[*rank];
            name == machine.name || name == machine.hostname || machine.hostname.split('.').next() == Some(&name)
        };

        let matching: Vec<_> = (0..job.machines.len()).filter(has_name).collect();
        if matching.is_empty() && option == "nodelist" {
            return Err(format!("--nodelist: {name} is not among {}", job.variable("SLURM_JOB_NODELIST")).into());
        }
        ranks.extend(matching.into_iter().find(|rank| !ranks.contains(rank)));
    }
    Ok(ranks)
}

/// Computes the GPUs that a step requests. `shape` has its numbers of tasks and machines.
fn gpus(options: &ParsedArgs, variables: &Variables, job: &Job, shape: &Demand) -> Result<Gpus, Failure> {
    let number = |name| Ok::<_, String>(options.read(name, values::gpus)?.map(|(_, number)| number));
    let gres = options.read("gres", values::gres).map_err(Failure::Refused)?.map(|(_, number)| number);
    let share_of_total = number("gpus")?.map(|gpus| gpus.div_ceil(shape.machines));
    let per_machine = gres.or(number("gpus-per-node")?).or(share_of_total).map(Gpus::PerMachine);

    // Precedence: `--gpus-per-task`, then the options per machine, then the job's GPUs per task.
    let inherited = variables.text("SLURM_GPUS_PER_TASK").and_then(|value| values::gpus(value).ok());
    let per_task = |gpus| if gpus == 0 { Gpus::Shared } else { Gpus::PerTask(gpus) };
    let explicit_per_task = number("gpus-per-task")?.map(per_task);
    let inherited_per_task = inherited.map(|(_, number)| per_task(number));
    let requested = explicit_per_task.or(per_machine).or(inherited_per_task).unwrap_or_default();

    apply_gpu_binding(options, job, shape, requested)
}

/// Applies `--gpu-bind`, which decides which of the step's `gpus` each task sees.
fn apply_gpu_binding(options: &ParsedArgs, job: &Job, shape: &Demand, gpus: Gpus) -> Result<Gpus, Failure> {
    let max_tasks = shape.tasks_per_machine.unwrap_or(shape.tasks.div_ceil(shape.machines));
    let Some(binding) = options.get("gpu-bind") else { return Ok(gpus) };

    match (GpuBinding::parse(binding), gpus) {
        (Ok(GpuBinding::None), Gpus::PerTask(each)) => Ok(Gpus::PerMachine(each * max_tasks)),
        _ if !shares_gpus(job, shape.tasks, gpus) => Ok(gpus),
        (Ok(GpuBinding::PerTask(each)), _) => Ok(Gpus::PerTask(each)),
        (Ok(_), _) => Ok(gpus),
        (Err(_), _) => Err(Failure::Refused(format!("--gpu-bind={binding}"))),
    }
}

/// Whether several tasks would see the same GPUs without a binding.
fn shares_gpus(job: &Job, tasks: u64, gpus: Gpus) -> bool {
    tasks > 1 && !matches!(gpus, Gpus::PerTask(_)) && job.machines.iter().any(|machine| !machine.gpus.is_empty())
}

/// Returns the value for [`Program::gpu_map`].
pub fn gpu_map(options: &ParsedArgs, job: &Job, demand: &Demand) -> Result<Vec<usize>, Failure> {
    let binding = options.get("gpu-bind").filter(|_| shares_gpus(job, demand.tasks, demand.gpus));
    let Some(Ok(GpuBinding::Map(mut map))) = binding.map(GpuBinding::parse) else { return Ok(Vec::new()) };
    map.truncate(demand.tasks as usize);

    let available = match demand.gpus {
        Gpus::PerMachine(0) => return Ok(Vec::new()),
        Gpus::PerMachine(gpus) => gpus as usize,
        _ => job.machines.iter().map(|machine| machine.gpus.len()).min().unwrap_or(0),
    };
    if map.iter().any(|index| *index >= available) {
        return Err(format!("--gpu-bind: expected indexes below {available}, the step's GPUs on each node").into());
    }
    Ok(map)
}

/// Builds the program that the tasks run. The caller fills in its directory and inherited limits.
pub fn program(options: &ParsedArgs, variables: Variables, words: Vec<OsString>) -> Result<Program, Failure> {
    let pattern = |name| options.get(name).map(|value| if value == "none" { "/dev/null" } else { value });
    let file = |pattern: Option<&str>| pattern.filter(|pattern| *pattern != "all").map(str::to_owned);
    let input = match options.get("input") {
        None | Some("all") => Input::All,
        Some("none") => Input::None,
        Some(other) => other.parse().map_or_else(|_| Input::File(other.to_owned()), Input::OneTask),
    };
    let appends = options.read("open-mode", |mode| match mode {
        "append" | "a" => Ok(true),
        "truncate" | "t" => Ok(false),
        _ => Err("expected append or truncate"),
    })?;

    Ok(Program {
        words,
        variables: exported(options, variables)?.0.into_iter().collect(),
        input,
        stdout: file(pattern("output")),
        stderr: file(pattern("error").or(pattern("output"))),
        appends: appends.unwrap_or(false),
        preserves_counts: options.has("preserve-env"),
        has_labels: options.has("label"),
        is_unbuffered: options.has("unbuffered"),
        is_exact: ["exact", "exclusive", "cpus-per-task"].iter().any(|name| options.has(name)),
        ..Program::default()
    })
}

fn exported(options: &ParsedArgs, mut variables: Variables) -> Result<Variables, Failure> {
    let items = values::exports(options.get("export").unwrap_or("ALL"));
    if !items.iter().any(|item| item.eq_ignore_ascii_case("ALL")) {
        let is_kept = |name: &str| ALWAYS_EXPORTED.iter().any(|start| format!("{name}=").starts_with(start));
        let is_listed = |name: &str| items.iter().any(|item| item == name);
        variables.0.retain(|name, _| name.to_str().is_some_and(|name| is_kept(name) || is_listed(name)));
    }
    for (name, value) in items.iter().filter_map(|item| item.split_once('=')) {
        variables.0.insert(name.into(), value.into());
    }

    // The step's options replace the job's values. Intel MPI derives the layout of its ranks from them.
    for (option, name) in [
        ("ntasks-per-node", "SLURM_NTASKS_PER_NODE"),
        ("cpus-per-task", "SLURM_CPUS_PER_TASK"),
        ("distribution", "SLURM_DISTRIBUTION"),
    ] {
        if let Some(value) = options.get(option) {
            variables.set(name, value);
        }
    }
    if let Some(size) = options.read("mem", mebibytes)? {
        variables.set("SLURM_MEM_PER_NODE", size);
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::protocol::Machine;

    /// Tasks, machines and the choice of machines, on n1 to n4. Words with a capital letter first are variables without
    /// `SLURM_`.
    fn step(line: &str) -> String {
        let (given, words): (Vec<_>, Vec<_>) =
            line.split_whitespace().map(str::to_owned).partition(|word| word.starts_with(char::is_uppercase));
        let mut variables = Variables::default();
        for (name, value) in given.iter().filter_map(|pair| pair.split_once('=')) {
            variables.set(&format!("SLURM_{name}"), value);
        }
        let machines = (1..=4).map(|at| Machine { name: format!("n{at}"), ..Machine::default() }).collect();
        let job = Job { machines, ..Job::default() };
        match parse(&words, &variables).and_then(|options| demand(&options, &variables, &job)) {
            Ok(it) => format!("{} on {} of {:?} {:?}", it.tasks, it.machines, it.allowed, it.required),
            Err(Failure::Error(_)) => "error".to_owned(),
            Err(Failure::Refused(_)) => "refused".to_owned(),
        }
    }

    #[test]
    fn options_override_the_shape_of_the_job() {
        for (line, expected) in [
            ("", "4 on 4 of [0, 1, 2, 3] []"),
            ("NTASKS=8", "8 on 4 of [0, 1, 2, 3] []"),
            ("NTASKS=8 -n1", "1 on 1 of [0, 1, 2, 3] []"),
            ("NTASKS=8 NTASKS_PER_NODE=2 -N1", "2 on 1 of [0, 1, 2, 3] []"),
            ("NTASKS=8 --ntasks-per-node=1", "4 on 4 of [0, 1, 2, 3] []"),
            ("-n4 --ntasks-per-node=2 -r1 -x n3", "4 on 2 of [1, 3] []"),
            ("NTASKS=8 --ntasks-per-node=1 --nodes=2 --nodelist=n[2,4] --ntasks=2", "2 on 2 of [0, 1, 2, 3] [1, 3]"),
            ("-N1 -n1 -w n[2-3]", "1 on 1 of [1, 2] []"),
            ("-w n2", "1 on 1 of [0, 1, 2, 3] [1]"),
            ("-n4 -w n[2,4]", "4 on 2 of [0, 1, 2, 3] [1, 3]"),
            ("NNODES=4 NTASKS=8 -w n2", "8 on 4 of [0, 1, 2, 3] [1]"),
            ("-N5", "error"),
            ("-w other", "error"),
            ("-n x", "error"),
            ("--ntaks=2", "error"),
            ("--container-image=a", "refused"),
            ("--multi-prog", "refused"),
            ("-m plane=1", "4 on 4 of [0, 1, 2, 3] []"),
            ("-m arbitrary", "refused"),
        ] {
            assert_eq!(step(line), expected, "{line}");
        }
    }

    #[test]
    fn a_step_warns_if_slurm_would_fill_the_cores_with_tasks() {
        let job = Job { machines: vec![Machine { cores: 4, ..Machine::default() }], ..Job::default() };
        let warns = |line: &str, variables: &Variables| {
            let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
            let options = parse(&words, variables).ok()?;
            let demand = demand(&options, variables, &job).ok()?;
            Some(fewer_tasks_warning(&options, variables, &job, &demand).is_some())
        };

        let mut variables = Variables::default();
        for (line, expected) in [("-c2", true), ("-c4", false), ("", false), ("-c2 -n1", false)] {
            assert_eq!(warns(line, &variables), Some(expected), "{line}");
        }

        variables.set("SLURM_NTASKS", 1);
        assert_eq!(warns("-c2", &variables), Some(false));
    }

    #[test]
    fn a_gpu_map_stays_within_the_gpus_of_the_step() {
        let machine = Machine { gpus: vec!["0".to_owned(), "1".to_owned()], ..Machine::default() };
        let job = Job { machines: vec![machine], ..Job::default() };
        let map = |list: &str, gpus| {
            let options = Command::Step.parse(&[format!("--gpu-bind=map_gpu:{list}")]).ok()?;
            gpu_map(&options, &job, &Demand { tasks: 2, gpus, ..Demand::default() }).ok()
        };

        assert_eq!(map("1,0", Gpus::Shared), Some(vec![1, 0]));
        assert_eq!(map("2,0", Gpus::Shared), None);
        assert_eq!(map("1,0", Gpus::PerMachine(1)), None);
    }
}
