//! `sinfo`: partitions and their nodes. Nodes share a line if all their shown fields are equal.

use std::collections::BTreeMap;

use crate::{
    CLUSTER,
    clock::Clock,
    columns::{Field, Format},
    filter::list,
    getopt::{self, Opt, ParsedArgs, Until},
    hostlist,
    node::{Cluster, DEFAULT_PARTITION, Node, NodeState, gres},
    row::or_placeholder,
};

const OPTIONS: [Opt; 19] = [
    Opt::switch("all").short('a'),
    Opt::value("clusters").short('M'),
    Opt::switch("dead").short('d'),
    Opt::switch("exact").short('e'),
    Opt::value("format").short('o'),
    Opt::value("Format").short('O'),
    Opt::switch("hide"),
    Opt::switch("list-reasons").short('R'),
    Opt::switch("local"),
    Opt::switch("long").short('l'),
    Opt::switch("noconvert"),
    Opt::switch("Node").short('N'),
    Opt::value("nodes").short('n'),
    Opt::switch("noheader").short('h'),
    Opt::value("partition").short('p'),
    Opt::switch("responding").short('r'),
    Opt::value("sort").short('S'),
    Opt::value("states").short('t'),
    Opt::switch("summarize").short('s'),
];

/// Slurm's other states of nodes. A filter may name them, but no node has them.
const UNUSED_STATES: &str = "comp completing fail future futr maint npc perfctrs planned power_down powered_down powering_down \
    power_up powering_up reboot_issued reboot_requested resv reserved unk unknown cloud";

/// The nodes on one line.
struct Group<'a> {
    partition: &'a str,
    nodes: Vec<&'a Node>,
}

#[derive(Clone, Copy)]
enum Value {
    Constant(&'static str),
    Partition(fn(&str) -> String),
    /// A value of each node. Nodes with different values get separate lines.
    Node(fn(&Node) -> String),
    /// The minimum over the line's nodes, followed by `+` if they differ.
    Minimum(fn(&Node) -> u64),
    Sum(fn(&[&Node]) -> String),
}

const fn field(letter: char, name: &'static str, title: &'static str, value: Value) -> Field<Value> {
    Field { letter, name, title, value }
}

static FIELDS: [Field<Value>; 42] = [
    field('a', "available", "AVAIL", Value::Constant("up")),
    field('A', "nodeai", "NODES(A/I)", Value::Sum(|nodes| joined(&node_counts(nodes)[..2]))),
    field('b', "features_act", "ACTIVE_FEATURES", Value::Constant("(null)")),
    field('c', "cpus", "CPUS", Value::Minimum(|node| node.cpus.total)),
    field('C', "cpusstate", "CPUS(A/I/O/T)", Value::Sum(|nodes| joined(&cpu_counts(nodes)))),
    field('d', "disk", "TMP_DISK", Value::Minimum(|node| node.storage_mb)),
    field('D', "nodes", "NODES", Value::Sum(|nodes| nodes.len().to_string())),
    field('e', "freemem", "FREE_MEM", Value::Constant("N/A")),
    field('E', "reason", "REASON", Value::Node(|node| or_placeholder(&node.reason, "none"))),
    field('f', "features", "AVAIL_FEATURES", Value::Constant("(null)")),
    field('F', "nodeaiot", "NODES(A/I/O/T)", Value::Sum(|nodes| joined(&node_counts(nodes)))),
    field('g', "groups", "GROUPS", Value::Constant("all")),
    field('G', "gres", "GRES", Value::Node(|node| gres(node.gpus.total))),
    field('h', "oversubscribe", "OVERSUBSCRIBE", Value::Constant("NO")),
    field('H', "timestamp", "TIMESTAMP", Value::Constant("Unknown")),
    field('i', "reservation", "RESERVATION", Value::Constant("")),
    field('I', "priorityjobfactor", "PRIO_JOB_FACTOR", Value::Constant("1")),
    field('l', "time", "TIMELIMIT", Value::Constant("infinite")),
    field('L', "defaulttime", "DEFAULTTIME", Value::Constant("n/a")),
    field('m', "memory", "MEMORY", Value::Minimum(|node| node.memory_mb.total)),
    field('M', "preemptmode", "PREEMPT_MODE", Value::Constant("OFF")),
    field('n', "nodehost", "HOSTNAMES", Value::Node(|node| node.name.clone())),
    field('N', "nodelist", "NODELIST", Value::Sum(node_list)),
    field('o', "nodeaddr", "NODE_ADDR", Value::Node(|node| or_placeholder(&node.address, &node.name))),
    field('O', "cpusload", "CPU_LOAD", Value::Constant("N/A")),
    field('p', "prioritytier", "PRIO_TIER", Value::Constant("1")),
    field('P', "partition", "PARTITION", Value::Partition(starred)),
    field('r', "root", "ROOT", Value::Constant("no")),
    field('R', "partitionname", "PARTITION", Value::Partition(str::to_owned)),
    field('s', "size", "JOB_SIZE", Value::Constant("1-infinite")),
    field('S', "allocnodes", "ALLOCNODES", Value::Constant("all")),
    field('t', "statecompact", "STATE", Value::Node(|node| node.state.names()[0].to_owned())),
    field('T', "statelong", "STATE", Value::Node(|node| node.state.names()[1].to_owned())),
    field('u', "user", "USER", Value::Constant("Unknown")),
    field('V', "cluster", "CLUSTER", Value::Constant(CLUSTER)),
    field('w', "weight", "WEIGHT", Value::Constant("1")),
    // Each CPU counts as a socket, as on a Slurm cluster that knows only the number of CPUs.
    field('X', "sockets", "SOCKETS", Value::Minimum(|node| node.cpus.total)),
    field('Y', "cores", "CORES", Value::Constant("1")),
    field('z', "socketcorethread", "S:C:T", Value::Node(|node| format!("{}:1:1", node.cpus.total))),
    field('Z', "threads", "THREADS", Value::Constant("1")),
    field(' ', "allocmem", "ALLOCMEM", Value::Node(|node| node.memory_mb.allocated.to_string())),
    field(' ', "gresused", "GRES_USED", Value::Node(gres_used)),
];

fn starred(partition: &str) -> String {
    if partition == DEFAULT_PARTITION { format!("{partition}*") } else { partition.to_owned() }
}

fn gres_used(node: &Node) -> String {
    if node.gpus.total == 0 { gres(0) } else { format!("gpu:{}", node.gpus.allocated) }
}

pub(crate) fn node_list(nodes: &[&Node]) -> String {
    hostlist::compress(&nodes.iter().map(|node| &node.name).collect::<Vec<_>>())
}

fn joined(counts: &[u64]) -> String {
    counts.iter().map(u64::to_string).collect::<Vec<_>>().join("/")
}

/// The numbers of allocated, idle, other and all nodes.
fn node_counts(nodes: &[&Node]) -> [u64; 4] {
    let count = |states: &[NodeState]| nodes.iter().filter(|node| states.contains(&node.state)).count() as u64;
    let allocated = count(&[NodeState::Mixed, NodeState::Allocated, NodeState::Draining]);
    [allocated, count(&[NodeState::Idle]), count(&[NodeState::Down, NodeState::Drained]), nodes.len() as u64]
}

/// The numbers of allocated, idle, other and all CPUs.
fn cpu_counts(nodes: &[&Node]) -> [u64; 4] {
    let free = |takes_jobs| {
        let nodes = nodes.iter().filter(|node| node.state.takes_jobs() == takes_jobs);
        nodes.map(|node| node.cpus.total.saturating_sub(node.cpus.allocated)).sum()
    };
    let allocated = nodes.iter().map(|node| node.cpus.allocated).sum();
    [allocated, free(true), free(false), nodes.iter().map(|node| node.cpus.total).sum()]
}

impl Group<'_> {
    fn show(&self, field: &Field<Value>) -> String {
        match field.value {
            Value::Constant(text) => text.to_owned(),
            Value::Partition(value) => value(self.partition),
            Value::Node(value) => self.nodes.first().map_or_else(|| "n/a".to_owned(), |node| value(node)),
            Value::Minimum(value) => {
                let min = self.nodes.iter().map(|node| value(node)).min().unwrap_or(0);
                format!("{min}{}", if self.nodes.iter().any(|node| value(node) > min) { "+" } else { "" })
            }
            Value::Sum(value) => value(&self.nodes),
        }
    }
}

/// Parses state names such as `idle` and `mix`.
fn states(words: &[String]) -> Result<Vec<NodeState>, String> {
    use NodeState::{Allocated, Down, Drained, Draining, Idle, Mixed};
    let mut states = Vec::new();
    for word in words {
        states.extend_from_slice(match word.to_ascii_lowercase().as_str() {
            "all" => &[Down, Draining, Drained, Mixed, Allocated, Idle],
            "alloc" | "allocated" => &[Allocated, Mixed],
            "down" | "no_respond" => &[Down],
            "drain" => &[Draining, Drained],
            "drained" => &[Drained],
            "draining" | "drng" => &[Draining],
            "idle" => &[Idle],
            "mix" | "mixed" => &[Mixed],
            other if UNUSED_STATES.split(' ').any(|name| name == other) => &[],
            _ => return Err(format!("Invalid node state specified: {word}")),
        });
    }
    Ok(states)
}

/// A command line of `sinfo`.
pub struct Query {
    parsed: ParsedArgs,
    hosts: Option<Vec<String>>,
    states: Option<Vec<NodeState>>,
}

impl Query {
    /// Parses the arguments of `sinfo`.
    pub fn parse(words: &[String]) -> Result<Self, String> {
        let parsed = getopt::parse(&OPTIONS, words, Until::End).map_err(|error| error.to_string())?;
        if let Some(operand) = parsed.operands.first() {
            return Err(format!("Unrecognized option: {operand}"));
        }
        let hosts = parsed.read("nodes", hostlist::expand)?;
        let states = parsed.has("states").then(|| states(&list(&parsed, "states"))).transpose()?;
        Ok(Self { parsed, hosts, states })
    }

    /// Renders the output.
    pub fn render(&self, cluster: &Cluster, clock: &Clock) -> Result<String, String> {
        let format = self.format(cluster)?;
        let mut groups = self.groups(cluster, &format);
        self.sort(&mut groups)?;

        let mut output = String::new();
        if !self.parsed.has("noheader") {
            if self.parsed.has("long") {
                output.push_str(&clock.heading());
            }
            format.line(&mut output, "", |field| field.title.to_owned());
        }
        for group in &groups {
            format.line(&mut output, "", |field| group.show(field));
        }
        Ok(output)
    }

    /// Sorts the lines by the keys of `--sort`. Numbers are compared as numbers.
    fn sort(&self, groups: &mut [Group<'_>]) -> Result<(), String> {
        // The sort is stable, so applying the keys in reverse makes the first key the most significant.
        for key in list(&self.parsed, "sort").iter().rev().filter(|key| *key != "#P") {
            let is_descending = key.starts_with('-');
            let is_named = |field: &&Field<Value>| key.trim_start_matches(['+', '-']).chars().eq([field.letter]);
            let field = FIELDS.iter().find(is_named).ok_or_else(|| format!("Invalid sort specification: {key}"))?;

            let value = |group: &Group| {
                let text = group.show(field);
                (text.trim_end_matches('+').parse::<u64>().ok(), text)
            };
            groups.sort_by(|a, b| if is_descending { value(b).cmp(&value(a)) } else { value(a).cmp(&value(b)) });
        }
        Ok(())
    }

    fn format(&self, cluster: &Cluster) -> Result<Format<Value>, String> {
        let has = |option| self.parsed.has(option);
        let letters = match self.parsed.options.iter().rfind(|option| option.0.eq_ignore_ascii_case("format")) {
            Some(("format", letters)) => letters,
            Some((_, names)) => return Format::parse_names(&FIELDS, names),
            None if has("summarize") => "%#P %.5a %.10l %.16F %N",
            None if has("Node") && has("long") => "%#N %.6D %.#P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E",
            None if has("Node") => "%#N %.6D %.#P %6t",
            None if has("list-reasons") && has("long") => "%20E %12u %19H %6t %N",
            None if has("list-reasons") => "%20E %9u %19H %N",
            None if has("long") => "%#P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N",
            None => "%#P %.5a %.10l %.6D %.6t %N",
        };

        // `#` is the width of the longest name.
        let partitions = cluster.partitions.iter().map(String::len).fold("PARTITION".len(), usize::max);
        let nodes = cluster.nodes.iter().map(|node| node.name.len()).fold("NODELIST".len() + 1, usize::max);
        Format::parse_letters(
            &FIELDS,
            &letters.replace("#P", &format!("{partitions}P")).replace("#N", &format!("{nodes}N")),
        )
    }

    fn selects(&self, node: &Node) -> bool {
        let is_down = node.state == NodeState::Down;
        self.hosts.as_ref().is_none_or(|hosts| hosts.contains(&node.name))
            && self.states.as_ref().is_none_or(|states| states.contains(&node.state))
            && !self.parsed.has(if is_down { "responding" } else { "dead" })
            && !(self.parsed.has("list-reasons") && node.state.takes_jobs())
    }

    /// Groups the selected nodes into the lines of the output.
    fn groups<'a>(&self, cluster: &'a Cluster, format: &Format<Value>) -> Vec<Group<'a>> {
        let named = list(&self.parsed, "partition");
        let partitions: Vec<_> =
            cluster.partitions.iter().filter(|partition| named.is_empty() || named.contains(partition)).collect();
        let nodes = || cluster.nodes.iter().filter(|node| self.selects(node));

        // With `--Node`, each pair of node and partition gets a line.
        if self.parsed.has("Node") {
            let lines = |node: &'a Node| {
                let own = partitions.iter().filter(|partition| node.is_in(partition));
                own.map(|partition| Group { partition, nodes: vec![node] }).collect::<Vec<_>>()
            };
            return nodes().flat_map(lines).collect();
        }

        // Without a partition column, nodes of different partitions may share a line.
        let has_partition_column =
            format.columns.iter().any(|column| matches!(column.field.value, Value::Partition(_)));
        if !has_partition_column {
            let selected_nodes = nodes().filter(|node| partitions.iter().any(|partition| node.is_in(partition)));
            return self.split("", selected_nodes, format);
        }

        // Otherwise each partition gets its own lines, and at least one even if it has no nodes.
        let mut groups = Vec::new();
        for partition in partitions {
            let own = self.split(partition, nodes().filter(|node| node.is_in(partition)), format);
            if own.is_empty() {
                groups.push(Group { partition, nodes: Vec::new() });
            }
            groups.extend(own);
        }
        groups
    }

    /// Groups the nodes whose shown values are equal.
    fn split<'a>(
        &self,
        partition: &'a str,
        nodes: impl Iterator<Item = &'a Node>,
        format: &Format<Value>,
    ) -> Vec<Group<'a>> {
        let mut groups = Vec::new();
        let mut group_indexes = BTreeMap::new();
        for node in nodes {
            let values = format.columns.iter().filter_map(|column| match column.field.value {
                Value::Node(value) => Some(value(node)),
                Value::Minimum(value) if self.parsed.has("exact") => Some(value(node).to_string()),
                _ => None,
            });
            let index = *group_indexes.entry(values.collect::<Vec<_>>()).or_insert(groups.len());
            if index == groups.len() {
                groups.push(Group { partition, nodes: Vec::new() });
            }
            groups[index].nodes.push(node);
        }

        if format.columns.iter().any(|column| column.field.title == "STATE") {
            groups.sort_by_key(|group| group.nodes[0].state);
        }
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{clock::test_zone, node::example, row::tests::words};

    fn sinfo(line: &str) -> String {
        let output =
            Query::parse(&words(line)).and_then(|partition| partition.render(&example(), &Clock::new(0, &test_zone)));
        output.unwrap_or_else(|error| error)
    }

    #[test]
    fn the_default_view_has_a_line_for_each_partition_and_state() {
        let expected = [
            "PARTITION AVAIL  TIMELIMIT  NODES  STATE NODELIST",
            "default*     up   infinite      1  down* n1",
            "default*     up   infinite      1    mix g1",
            "default*     up   infinite      2   idle n[9-10]",
            "cloud        up   infinite      0    n/a ",
            "gpu          up   infinite      1    mix g1",
        ];
        assert_eq!(sinfo("").lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_format_decides_which_nodes_share_a_line() {
        for (line, expected) in [
            ("-o %P", "PARTITION\ndefault*\ncloud\ngpu\n"),
            ("-h -o %C,%F,%c", "2/18/4/24,1/2/1/4,4+\n"),
            ("-he -o %c,%N -S -c", "8,g1,n10\n4,n[1,9]\n"),
            ("-hN -t mix -O nodelist:3,partitionname:8,gresused:", "g1 default gpu:1\ng1 gpu     gpu:1\n"),
            ("-h -p gpu -o %n,%G", "g1,gpu:2\n"),
            ("-hR -o %E,%N", "Not responding,n1\n"),
            ("-t busy", "Invalid node state specified: busy"),
        ] {
            assert_eq!(sinfo(line), expected, "{line}");
        }
    }
}
