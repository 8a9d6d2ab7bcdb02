//! Chooses the machines, cores and GPUs of a step.

use crate::slurm::protocol::{Demand, Gpus, Machine, Memory, Rank, StepPart};

/// The resources of one machine that no step holds.
#[derive(Clone, Debug)]
pub struct FreeResources {
    cores: u64,
    gpus: Vec<usize>,
    memory_mb: u64,
}

impl FreeResources {
    /// The free resources of each machine, after subtracting `parts`.
    pub fn subtracting<'a>(machines: &[Machine], parts: impl Iterator<Item = &'a StepPart>) -> Vec<Self> {
        let whole = |machine: &Machine| Self {
            cores: machine.cores,
            gpus: (0..machine.gpus.len()).collect(),
            memory_mb: machine.memory_mb,
        };
        let mut all: Vec<_> = machines.iter().map(whole).collect();

        for part in parts {
            let free = &mut all[part.rank];
            free.cores -= part.cores;
            free.memory_mb -= part.memory_mb;
            free.gpus.retain(|gpu| !part.gpus.contains(gpu));
        }
        all
    }
}

/// Places a step, and returns its parts in rank order; `None` if too few resources are free.
pub fn place(demand: &Demand, machines: &[Machine], free: &[FreeResources]) -> Option<Vec<StepPart>> {
    // Find how many tasks fit on each allowed machine.
    let claim = |rank: Rank, tasks| claim(demand, machines.get(rank)?, &free[rank], tasks);
    let max_tasks = demand.tasks_per_machine.unwrap_or(demand.tasks).min(demand.tasks);
    let capacity = |rank: Rank| (1..=max_tasks).take_while(|tasks| claim(rank, *tasks).is_some()).last().unwrap_or(0);
    let mut chosen: Vec<(Rank, u64)> = demand.allowed.iter().map(|rank| (*rank, capacity(*rank))).collect();

    // Choose the required machines first. Then prefer those that can take an even share of the tasks, or come closest
    // to that. Ties go to lower ranks.
    let share = demand.tasks.div_ceil(demand.machines.max(1));
    chosen.sort_by_key(|(rank, capacity)| (!demand.required.contains(rank), share.saturating_sub(*capacity)));
    chosen.truncate(usize::try_from(demand.machines).ok()?);
    chosen.sort_unstable();

    // Distribute the tasks over the chosen machines.
    let capacities: Vec<_> = chosen.iter().map(|(_, capacity)| *capacity).collect();
    let counts = distribute(demand, &capacities).filter(|counts| counts.len() as u64 == demand.machines)?;
    let mut parts = Vec::new();
    for ((rank, _), tasks) in chosen.into_iter().zip(number_tasks(&counts, demand.is_cyclic)) {
        let resources = claim(rank, tasks.len() as u64)?;
        parts.push(StepPart { rank, tasks, ..resources });
    }
    Some(parts)
}

/// The resources that `tasks` tasks would hold on a machine; `None` if they are not free.
fn claim(demand: &Demand, machine: &Machine, free: &FreeResources, tasks: u64) -> Option<StepPart> {
    let cores = (tasks * demand.cores_per_task).min(machine.cores).max(tasks * demand.min_cores_per_task);
    let gpus = match demand.gpus {
        Gpus::Shared => 0,
        Gpus::PerMachine(gpus) => gpus,
        Gpus::PerTask(gpus) => tasks * gpus,
    };
    let memory_mb = match demand.memory {
        _ if machine.memory_mb == 0 => 0,
        Memory::Shared => 0,
        Memory::PerMachine(size) => size,
        Memory::PerCore(size) => size.saturating_mul(cores),
        Memory::PerGpu(size) => size.saturating_mul(gpus),
    };

    let gpus = free.gpus.get(..usize::try_from(gpus).ok()?)?.to_vec();
    (cores <= free.cores && memory_mb <= free.memory_mb).then(|| StepPart {
        cores,
        gpus,
        memory_mb,
        ..StepPart::default()
    })
}

/// How many tasks each machine gets: at least one, and then an even share, or as many as `--ntasks-per-node` says.
fn distribute(demand: &Demand, capacities: &[u64]) -> Option<Vec<u64>> {
    if capacities.contains(&0) {
        return None;
    }

    let mut counts = vec![1; capacities.len()];
    for _ in 0..demand.tasks.checked_sub(counts.len() as u64)? {
        let mut open = (0..counts.len()).filter(|at| counts[*at] < capacities[*at]);
        let next = if demand.tasks_per_machine.is_some() { open.next() } else { open.min_by_key(|at| counts[*at]) };
        counts[next?] += 1;
    }
    Some(counts)
}

/// The numbers of the tasks on each machine.
fn number_tasks(counts: &[u64], is_cyclic: bool) -> Vec<Vec<u64>> {
    let mut places: Vec<_> =
        counts.iter().enumerate().flat_map(|(at, count)| (0..*count).map(move |local| (at, local))).collect();
    if is_cyclic {
        places.sort_by_key(|(_, local)| *local);
    }

    let mut tasks = vec![Vec::new(); counts.len()];
    for (task, (at, _)) in (0..).zip(places) {
        tasks[at].push(task);
    }
    tasks
}
