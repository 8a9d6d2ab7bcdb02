//! What `scontrol show` prints about jobs, nodes, partitions and the configuration.

use crate::{
    CLUSTER, VERSION,
    batch::GRACE_SECONDS,
    clock::{Clock, duration},
    node::{Cluster, DEFAULT_PARTITION, Node, gres},
    row::{MIN_JOB_AGE_SECONDS, Row, or_placeholder, size},
    sinfo::node_list,
};

/// Maximum number of tasks in an array.
const MAX_ARRAY_SIZE: u32 = 1_000_000;
const NULL: &str = "(null)";

/// A job's record in `scontrol show job`, with the empty line after it.
pub fn show_job(row: &Row, clock: &Clock) -> String {
    let array =
        row.array.as_ref().map(|array| format!(" ArrayJobId={} ArrayTaskId={}", array.number, array.task_list()));
    let uid = row.uid.map(|uid| format!("({uid})"));
    let time = |time| clock.show(time, "Unknown");

    let mut lines = vec![
        format!("JobId={}{} JobName={}", row.number, array.unwrap_or_default(), row.name),
        format!("UserId={}{}", row.user, uid.unwrap_or_default()),
        format!("Priority={} Account={} QOS=normal", row.priority, or_placeholder(&row.account, NULL)),
        format!(
            "JobState={} Reason={} Dependency={}",
            row.state.name(),
            or_placeholder(&row.reason, "None"),
            or_placeholder(&row.dependency, NULL)
        ),
        format!("Restarts={} BatchFlag=1 ExitCode={}", row.restarts, row.exit()),
        format!("RunTime={} TimeLimit={} TimeMin=N/A", duration(row.elapsed(clock.now)), row.limit(duration)),
        format!("SubmitTime={}", time(Some(row.submitted_at))),
        format!(
            "StartTime={} EndTime={} Deadline=N/A",
            time(row.started_at.or(row.ended_at)),
            time(row.expected_end())
        ),
        format!("Partition={}", row.partition),
        format!("NodeList={}", row.node_list()),
    ];
    if let Some(host) = row.hosts.first() {
        lines.push(format!("BatchHost={host}"));
    }
    lines.extend([
        format!("NumNodes={} NumCPUs={} NumTasks={} CPUs/Task={}", row.nodes, row.cpus, row.tasks, row.cpus_per_task),
        format!("TRES={}", row.tres()),
        format!(
            "MinCPUsNode={} MinMemoryNode={} MinTmpDiskNode={}",
            row.cpus / row.nodes.max(1),
            size(row.memory_mb),
            size(row.storage_mb)
        ),
        format!("Command={}", or_placeholder(&row.command, NULL)),
        format!("WorkDir={}", or_placeholder(&row.work_dir, NULL)),
    ]);

    if !row.stdout.is_empty() {
        lines.push(format!("StdErr={}", or_placeholder(&row.stderr, &row.stdout)));
        lines.push(format!("StdIn={}", or_placeholder(&row.stdin, "/dev/null")));
        lines.push(format!("StdOut={}", row.stdout));
    }
    if row.gpus > 0 {
        lines.push(format!("TresPerNode=gres:gpu:{}", row.gpus));
    }
    record(&lines)
}

/// A record of `scontrol show node`.
pub fn show_node(node: &Node) -> String {
    let Node { name, cpus, memory_mb, gpus, .. } = node;
    let tres = |cpus: u64, memory_mb: u64, gpus: u64| {
        let gpus = (gpus > 0).then(|| format!(",gres/gpu={gpus}"));
        format!("cpu={cpus},mem={}{}", size(memory_mb), gpus.unwrap_or_default())
    };
    let partitions = match node.partition.as_str() {
        "" | DEFAULT_PARTITION => DEFAULT_PARTITION.to_owned(),
        own => format!("{DEFAULT_PARTITION},{own}"),
    };
    let allocated = (cpus.allocated > 0).then(|| tres(cpus.allocated, memory_mb.allocated, gpus.allocated));

    let mut lines = vec![
        format!("NodeName={name} Arch={} CoresPerSocket=1", node.architecture),
        format!("CPUAlloc={} CPUEfctv={1} CPUTot={1} CPULoad=N/A", cpus.allocated, cpus.total),
        format!("Gres={}", gres(gpus.total)),
        format!("NodeAddr={} NodeHostName={name}", or_placeholder(&node.address, name)),
        format!("RealMemory={} AllocMem={} FreeMem=N/A Sockets={}", memory_mb.total, memory_mb.allocated, cpus.total),
        format!("State={} ThreadsPerCore=1 TmpDisk={}", node.state.names()[2], node.storage_mb),
        format!("Partitions={partitions}"),
        format!("CfgTRES={}", tres(cpus.total, memory_mb.total, gpus.total)),
        format!("AllocTRES={}", allocated.unwrap_or_default()),
    ];
    if !node.reason.is_empty() {
        lines.push(format!("Reason={}", node.reason));
    }
    record(&lines)
}

/// A record of `scontrol show partition`.
pub fn show_partition(cluster: &Cluster, name: &str) -> String {
    let nodes: Vec<_> = cluster.nodes.iter().filter(|node| node.is_in(name)).collect();
    let sum = |amount: fn(&Node) -> u64| nodes.iter().map(|node| amount(node)).sum::<u64>();
    let cpus = sum(|node| node.cpus.total);
    let memory = size(sum(|node| node.memory_mb.total));
    let gpus = Some(sum(|node| node.gpus.total)).filter(|gpus| *gpus > 0).map(|gpus| format!(",gres/gpu={gpus}"));

    record(&[
        format!("PartitionName={name}"),
        format!("AllocNodes=ALL Default={} QoS=N/A", if name == DEFAULT_PARTITION { "YES" } else { "NO" }),
        "DefaultTime=NONE Hidden=NO".to_owned(),
        "MaxNodes=UNLIMITED MaxTime=UNLIMITED MinNodes=0 MaxCPUsPerNode=UNLIMITED".to_owned(),
        format!("Nodes={}", or_placeholder(&node_list(&nodes), NULL)),
        format!("State=UP TotalCPUs={cpus} TotalNodes={}", nodes.len()),
        "DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED".to_owned(),
        format!("TRES=cpu={cpus},mem={memory},node={},billing={cpus}{}", nodes.len(), gpus.unwrap_or_default()),
    ])
}

fn record(lines: &[String]) -> String {
    lines.join("\n   ") + "\n\n"
}

/// Joins each record into one line, for `--oneliner`.
pub fn one_line_each(records: &str) -> String {
    records.replace("\n   ", " ").replace("\n\n", "\n")
}

/// The output of `scontrol show config`: the Slurm settings that also apply to Hodei.
pub fn config(clock: &Clock) -> String {
    let settings = [
        ("AccountingStorageType", "accounting_storage/slurmdbd"),
        ("ClusterName", CLUSTER),
        ("GresTypes", "gpu"),
        ("JobRequeue", "1"),
        ("KillWait", &format!("{GRACE_SECONDS} sec")),
        ("MaxArraySize", &MAX_ARRAY_SIZE.to_string()),
        ("MinJobAge", &format!("{MIN_JOB_AGE_SECONDS} sec")),
        ("MpiDefault", "none"),
        ("SchedulerType", "sched/backfill"),
        ("SelectType", "select/cons_tres"),
        ("SelectTypeParameters", "CR_CPU_MEMORY"),
        ("SLURM_VERSION", VERSION.trim_start_matches("slurm ")),
        ("TaskPlugin", "task/none"),
    ];

    let lines = settings.map(|(name, value)| format!("{name:23} = {value}\n"));
    format!("Configuration data as of {}\n{}", clock.show(Some(clock.now), ""), lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{clock::test_zone, node::example, row::tests::examples};

    #[test]
    fn a_record_has_the_keys_that_scripts_look_for() {
        let clock = Clock::new(1_000, &test_zone);
        let row = Row { stdout: "/w/out".to_owned(), command: "/w/run.sh".to_owned(), ..examples().remove(4) };
        let record = show_job(&row, &clock);
        assert!(record.starts_with("JobId=25 ArrayJobId=20 ArrayTaskId=1 JobName=sweep\n   UserId=ada\n"), "{record}");
        for part in
            ["RunTime=00:13:20 TimeLimit=UNLIMITED", "EndTime=Unknown", "   Command=/w/run.sh\n", "StdErr=/w/out\n"]
        {
            assert!(record.contains(part), "{part} in {record}");
        }
        assert_eq!(one_line_each(&record.repeat(2)).lines().count(), 2);
        assert!(config(&clock).contains("\nMinJobAge               = 300 sec\n"));
    }

    #[test]
    fn nodes_and_partitions_have_their_resources() {
        let cluster = example();
        assert!(show_node(&cluster.nodes[0]).contains("Partitions=default,gpu\n   CfgTRES=cpu=8,mem=4G,gres/gpu=2\n"));
        assert!(
            show_partition(&cluster, "default").contains("Nodes=g1,n[1,9-10]\n   State=UP TotalCPUs=24 TotalNodes=4")
        );
        assert!(show_partition(&cluster, "cloud").contains("Default=NO"));
    }
}
