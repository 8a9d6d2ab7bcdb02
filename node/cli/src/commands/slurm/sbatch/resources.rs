//! Computes the resources that a job needs on each machine, and the `SLURM_*` variables that describe them.

use hodei_slurm::{
    gpu_binding::{self, GpuBinding},
    hostlist,
    options::Command,
    values::{self, count, mebibytes},
};
use hodei_state::gang::MAX_MACHINES;

use super::{
    options::{GPUS, MEMORY, Settings},
    topology,
};
use crate::{commands::job::submission::here::Variables, exit::Failure};

/// The resources of a job. Cores, memory, storage and GPUs are per machine.
#[derive(Debug, Default)]
pub struct Resources {
    pub machines: u64,
    /// The total number of tasks on all machines.
    pub tasks: u64,
    pub cores: u64,
    /// 0 means no limit.
    pub memory_mb: u64,
    pub storage_mb: u64,
    pub gpus: u64,
    /// The type of GPU, and the option that names it.
    pub model: Option<(String, &'static str)>,
    pub is_exclusive: bool,
    pub variables: Variables,
}

impl Resources {
    pub fn new(settings: &Settings, warnings: &mut Vec<String>) -> Result<Self, Failure> {
        let resources = Self::for_machines(machines(settings, warnings)?, settings)?;

        let is_range = max_machines(settings).is_some_and(|maximum| maximum > resources.machines);
        let could_be_wider = resources.wider(settings).next().is_some() || (is_range && !settings.has("ntasks"));
        if could_be_wider {
            warnings.extend(topology::spreading_warnings(settings, resources.tasks.div_ceil(resources.machines)));
        }
        warnings.extend(topology::core_spec_warning(settings));
        warnings.extend(resources.single_task_warning(settings));
        Ok(resources)
    }

    /// Warns if Slurm's `srun` would fill spare cores with more tasks. On several machines, the job's step warns.
    fn single_task_warning(&self, settings: &Settings) -> Option<String> {
        let setting = settings.get("cpus-per-task").filter(|_| settings.command == Command::Srun)?;
        let has_spare_cores = self.is_exclusive || self.cores / count(&setting.value).ok()? > 1;
        let is_implied = self.machines == 1 && !self.variables.contains_key("SLURM_NTASKS");

        let problem = "srun starts one task, but Slurm would fill the job's cores; give --ntasks";
        (has_spare_cores && is_implied).then(|| setting.message(problem))
    }

    /// Alternative layouts of the same tasks on more machines, as far as the options allow, fewest machines first.
    pub fn wider(&self, settings: &Settings) -> impl Iterator<Item = Self> {
        // Only a total of tasks or GPUs can be divided.
        let total_gpus =
            GpuCounts::read(settings).ok().filter(|gpus| gpus.per_machine.is_none()).and_then(|gpus| gpus.total);
        let has_tasks = settings.has("ntasks") || settings.has("gpus-per-task");
        let parts = if has_tasks { self.tasks } else { total_gpus.unwrap_or(0) };
        let has_total = settings.has("ntasks") || total_gpus.is_some();

        let is_fixed = !has_total || settings.has("ntasks-per-node") || settings.has("nodelist");
        let maximum = if is_fixed { 0 } else { max_machines(settings).unwrap_or(u64::MAX) };
        (self.machines + 1..=maximum.min(parts).min(MAX_MACHINES.into()))
            .filter_map(|machines| Self::for_machines(machines, settings).ok())
            .filter(move |wider| !has_tasks || wider.tasks == parts)
    }

    fn for_machines(machines: u64, settings: &Settings) -> Result<Self, Failure> {
        let exclusive = settings.read("exclusive", |sharers| match sharers {
            "" | "exclusive" => Ok(()),
            _ => Err("expected no value: Hodei gives a worker to one job, not to a user or a group"),
        })?;
        let mut resources = Self { machines, is_exclusive: exclusive.is_some(), ..Self::default() };
        resources.set("JOB_NUM_NODES NNODES", Some(machines));

        // The order matters: tasks may depend on GPUs, cores on both, and memory on cores or GPUs.
        resources.add_gpus(settings)?;
        let tasks_per_machine = resources.add_tasks(settings)?;
        if let Some((model, number)) = settings.read("gpus-per-task", values::gpus)? {
            resources.require_gpus(settings, "gpus-per-task", model, number * tasks_per_machine);
        }
        resources.add_cores(settings, tasks_per_machine)?;
        resources.add_memory(settings)?;
        resources.storage_mb = settings.read("tmp", mebibytes)?.unwrap_or(0);

        resources.add_gpu_binding(settings)?;
        resources.check_layout(settings)?;
        resources.set("DISTRIBUTION", settings.text("distribution").filter(|_| machines > 1));
        Ok(resources)
    }

    /// Sets the variable `SLURM_<name>` for each of the space-separated `names`, if there is a value.
    fn set(&mut self, names: &str, value: Option<impl ToString>) {
        let Some(value) = value else { return };
        self.variables.extend(names.split(' ').map(|name| (format!("SLURM_{name}"), value.to_string())));
    }

    /// Adds the GPUs that do not depend on the tasks.
    fn add_gpus(&mut self, settings: &Settings) -> Result<(), Failure> {
        for name in GPUS.into_iter().filter(|name| *name != "gpus-per-task") {
            let parse = if name == "gres" { values::gres } else { values::gpus };
            let Some((setting, (model, number))) = settings.get(name).zip(settings.read(name, parse)?) else {
                continue;
            };
            let machines = if name == "gpus" { self.machines } else { 1 };
            if number % machines != 0 {
                return Err(setting.reject(format_args!("expected the same number for each of {machines} machines")));
            }
            self.require_gpus(settings, name, model, number / machines);
        }
        Ok(())
    }

    fn require_gpus(&mut self, settings: &Settings, option: &'static str, model: Option<String>, number: u64) {
        self.gpus = self.gpus.max(number);
        if let Some(model) = model {
            self.model = Some((model, option));
        }
        if option != "gres" {
            self.set(&option.to_uppercase().replace('-', "_"), settings.text(option));
        }
    }

    /// Distributes the tasks over the machines. Returns the highest number of tasks on one machine.
    fn add_tasks(&mut self, settings: &Settings) -> Result<u64, Failure> {
        let per_node = settings.read("ntasks-per-node", count)?;
        let implied = self.tasks_from_gpus(settings)?.or(per_node).map(|tasks| tasks * self.machines);
        let tasks = match settings.read("ntasks", count)?.or(implied) {
            Some(tasks) => Some(tasks),
            None => default_tasks(settings, self.machines)?,
        };
        self.tasks = tasks.unwrap_or(self.machines);
        let spread = values::spread(self.tasks, self.machines, per_node);

        self.set("NTASKS NPROCS", tasks);
        self.set("NTASKS_PER_NODE", per_node);
        self.set("TASKS_PER_NODE", Some(values::per_machine(&spread)));
        Ok(spread.into_iter().max().unwrap_or(1))
    }

    /// The number of tasks per machine that `--ntasks-per-gpu` implies. The option also binds each task to one GPU.
    fn tasks_from_gpus(&mut self, settings: &Settings) -> Result<Option<u64>, Failure> {
        let name = "ntasks-per-gpu";
        let Some((setting, per_gpu)) = settings.get(name).zip(settings.read(name, count)?) else { return Ok(None) };
        if self.gpus == 0 || ["ntasks", "ntasks-per-node", "gpus-per-task"].iter().any(|other| settings.has(other)) {
            return Err(setting.reject("expected --gres, --gpus or --gpus-per-node, and no other number of tasks"));
        }
        if per_gpu > 1 && self.gpus > 1 {
            return Err(setting.reject("expected 1, or one GPU: Hodei binds no group of tasks to a GPU"));
        }

        self.set("NTASKS_PER_GPU", Some(per_gpu));
        self.set("GPUS_PER_TASK", (self.gpus > 1).then_some(1));
        Ok(Some(per_gpu * self.gpus))
    }

    fn add_cores(&mut self, settings: &Settings, tasks: u64) -> Result<(), Failure> {
        let per_task = settings.read("cpus-per-task", count)?;
        let per_gpu = settings.read("cpus-per-gpu", count)?;
        if let Some(setting) = settings.get("cpus-per-gpu").filter(|_| per_task.is_some() || self.gpus == 0) {
            return Err(setting.reject("expected GPUs, and no --cpus-per-task"));
        }

        let minimum = settings.read("mincpus", count)?.unwrap_or(1);
        let task_cores = tasks * per_task.unwrap_or(1);
        let gpu_cores = self.gpus * per_gpu.unwrap_or(0);
        self.cores = task_cores.max(gpu_cores).max(minimum);
        self.set("CPUS_PER_TASK", per_task);
        self.set("CPUS_PER_GPU", per_gpu);

        // Without a number of tasks, Slurm reports as many as the cores are enough for, and `mpirun` starts that many.
        if settings.command != Command::Srun && !self.variables.contains_key("SLURM_NTASKS") {
            let slots = vec![self.cores / per_task.unwrap_or(1); self.machines as usize];
            self.set("TASKS_PER_NODE", Some(values::per_machine(&slots)));
        }
        Ok(())
    }

    fn add_memory(&mut self, settings: &Settings) -> Result<(), Failure> {
        let units = [("MEM_PER_NODE", 1), ("MEM_PER_CPU", self.cores), ("MEM_PER_GPU", self.gpus)];
        let mut given = MEMORY.into_iter().zip(units).filter_map(|(name, unit)| Some((settings.get(name)?, unit)));
        let Some((setting, (variable, multiplier))) = given.next() else { return Ok(()) };
        if let Some((other, _)) = given.next() {
            return Err(other.reject(format_args!("expected either this or --{}", setting.name)));
        }
        if multiplier == 0 {
            return Err(setting.reject("expected GPUs"));
        }

        let size = mebibytes(&setting.value).map_err(|problem| setting.reject(problem))?;
        // An exclusive job gets all cores and GPUs of its worker, so memory per core or GPU has no known total yet.
        let is_unknown = self.is_exclusive && setting.name != "mem";
        self.memory_mb = if is_unknown { 0 } else { size.saturating_mul(multiplier) };
        self.set(variable, Some(size).filter(|size| *size > 0));
        Ok(())
    }

    /// Passes `--gpu-bind` to the job's steps, if it changes which GPUs their tasks see.
    fn add_gpu_binding(&mut self, settings: &Settings) -> Result<(), Failure> {
        let Some(setting) = settings.get("gpu-bind").filter(|_| self.gpus > 1) else { return Ok(()) };
        let has_gpus_per_task = self.variables.contains_key("SLURM_GPUS_PER_TASK");
        let binding = GpuBinding::parse(&setting.value);
        let has_effect = match binding {
            Ok(GpuBinding::Default) => false,
            Ok(GpuBinding::None) => has_gpus_per_task,
            _ => self.tasks > self.machines && !has_gpus_per_task,
        };

        if has_effect {
            binding.map_err(|problem| setting.reject(problem))?;
            self.variables.insert(gpu_binding::VARIABLE.to_owned(), setting.value.clone());
        }
        Ok(())
    }

    /// Rejects option values that Hodei does not implement for jobs on several machines.
    fn check_layout(&self, settings: &Settings) -> Result<(), Failure> {
        if self.machines == 1 {
            return Ok(());
        }
        if let Some(setting) = settings.get("array") {
            return Err(setting.reject("expected one machine for each task of an array"));
        }
        settings.read("no-kill", |answer| match answer {
            "off" => Ok(()),
            _ => Err("a job on several machines always ends or starts again when one of them is lost"),
        })?;
        settings.read("distribution", |methods| match methods.split([':', ',']).next() {
            Some("block" | "cyclic" | "*") => Ok(()),
            _ => Err("expected block or cyclic"),
        })?;
        Ok(())
    }
}

/// The GPU options, from which Slurm derives the numbers of tasks and machines that are not given.
struct GpuCounts {
    total: Option<u64>,
    per_machine: Option<u64>,
    per_task: Option<u64>,
}

impl GpuCounts {
    fn read(settings: &Settings) -> Result<Self, Failure> {
        let number = |gpus: Option<(Option<String>, u64)>| gpus.map(|(_, number)| number).filter(|number| *number > 0);
        let gres = number(settings.read("gres", values::gres)?);
        Ok(Self {
            total: number(settings.read("gpus", values::gpus)?),
            per_machine: number(settings.read("gpus-per-node", values::gpus)?).max(gres),
            per_task: number(settings.read("gpus-per-task", values::gpus)?),
        })
    }

    /// With `--gpus-per-task`, as many tasks as the GPUs are enough for, and at least one on each machine.
    fn tasks(&self, machines: u64) -> Option<u64> {
        let per_machine = self.total.map(|total| total / machines).or(self.per_machine).unwrap_or(0);
        Some((per_machine / self.per_task?).max(1) * machines)
    }

    /// How many machines the GPUs need, if the options limit the GPUs on each.
    fn machines(&self, tasks: Option<u64>, tasks_per_machine: Option<u64>) -> Option<u64> {
        let per_machine = self.per_machine.or_else(|| Some(tasks_per_machine? * self.per_task?))?;
        match self.total {
            Some(total) => total.is_multiple_of(per_machine).then(|| total / per_machine),
            None => Some(tasks?.div_ceil((per_machine / self.per_task?).max(1))),
        }
    }
}

/// The number of tasks that follows from the GPUs or the topology, if no option counts tasks.
fn default_tasks(settings: &Settings, machines: u64) -> Result<Option<u64>, Failure> {
    let gpus = GpuCounts::read(settings)?;
    if gpus.per_task.is_some() && gpus.total.or(gpus.per_machine).is_some() {
        return Ok(gpus.tasks(machines));
    }

    let has_fixed_machines = match settings.read("nodes", values::nodes)? {
        Some(minimum) => max_machines(settings) == Some(minimum),
        None => settings.has("nodelist"),
    };
    let per_machine = if has_fixed_machines { topology::tasks_per_machine(settings)? } else { None };
    Ok(per_machine.map(|tasks| tasks * machines).or(gpus.tasks(machines)))
}

fn max_machines(settings: &Settings) -> Option<u64> {
    settings.text("nodes")?.rsplit('-').next()?.parse().ok()
}

/// The fewest machines that the options allow.
fn machines(settings: &Settings, warnings: &mut Vec<String>) -> Result<u64, Failure> {
    let tasks = settings.read("ntasks", count)?;
    let per_node = settings.read("ntasks-per-node", count)?;
    let needed_for_tasks = tasks.zip(per_node).map_or(1, |(tasks, per_node)| tasks.div_ceil(per_node));
    let listed_hosts = settings.read("nodelist", hostlist::expand)?.map_or(1, |names| names.len() as u64);
    let minimum = settings.read("nodes", values::nodes)?.unwrap_or(listed_hosts);

    let source = settings.get("nodes").or_else(|| settings.get("nodelist"));
    let allows_too_few = max_machines(settings).is_some_and(|maximum| maximum < needed_for_tasks);
    if allows_too_few && let Some(setting) = source {
        return Err(setting.reject(format_args!("expected {needed_for_tasks}, as --ntasks and --ntasks-per-node need")));
    }

    // If the GPU options contradict `--nodes` or `--nodelist`, these decide.
    let maximum = if source.is_some() { max_machines(settings).unwrap_or(listed_hosts) } else { u64::MAX };
    let needed_for_gpus = GpuCounts::read(settings)?.machines(tasks, per_node).unwrap_or(1).min(maximum);

    // As in Slurm, a job gets no more machines than it has tasks.
    let machines = minimum.max(needed_for_tasks).max(needed_for_gpus).min(tasks.unwrap_or(u64::MAX));
    if machines < minimum
        && let Some(setting) = source
    {
        warnings.push(setting.message(format_args!("the job gets only {machines}, one machine for each task")));
    }

    let source = source.or_else(|| settings.get("ntasks")).or_else(|| settings.get("gpus"));
    match source.filter(|_| machines > MAX_MACHINES.into()) {
        Some(setting) => Err(setting.reject(format_args!("expected at most {MAX_MACHINES} machines, not {machines}"))),
        None => Ok(machines),
    }
}
