//! Files in and out of jobs, through the command line, with three nodes and one agent.
//!
//! The large file is compared with `rsync` over ssh to this machine, in turns. It does not compress, and differs in each round,
//! because the cluster would not take it twice. Memory is the growth of a process' peak resident set during these rounds.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
    process::Command,
    time::{Instant, SystemTime},
};

use cluster_tests::{Cluster, cluster::SETTLE_TIMEOUT, net, proc::Proc, wait};
use nix::sys::resource::{UsageWho, getrusage};

use super::{changes, median, noop::SLOTS, table};

const SMALL_FILES: u32 = 10_000;
const SMALL_FILE_LEN: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub rounds: usize,
    /// The size of the large file.
    pub mib: u32,
    pub tasks: u32,
}

/// Runs the plan, and returns a table. `checkout` is the directory for `--send`.
///
/// # Panics
/// If a command fails.
pub async fn run(plan: Plan, checkout: &Path) -> String {
    // The large file goes last, because the disk is busy with it for long.
    let cluster = start().await;
    let mut rows =
        vec![unchanged(&cluster, checkout, plan.rounds), tasks(&cluster, plan), small_files(&cluster, plan.rounds)];
    // That cluster stays: once its nodes have ended, they count among the children whose memory is the command line's.
    rows.extend(large_file(&mut start().await, plan).await);
    rows.extend(changes::edit(&start().await, plan.mib).await);
    rows.push(changes::append(&start().await, plan.mib).await);
    table::render(&["", "median", "beside", "ratio"], &rows)
}

pub(super) async fn start() -> Cluster {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &["--capacity", &SLOTS.to_string()]).await;
    cluster
}

/// The seconds that a command takes.
pub(super) fn time(mut command: Command) -> f64 {
    let begun = Instant::now();
    let output = command.output().expect("the command starts");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    begun.elapsed().as_secs_f64()
}

pub(super) fn write_random(path: &Path, len: u64) {
    let mut random = File::open("/dev/urandom").expect("Linux has it").take(len);
    io::copy(&mut random, &mut File::create(path).expect("a file can be made")).expect("the disk has room");
}

/// 0 if the process has exited.
pub(super) fn peak_mib(pid: impl std::fmt::Display) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim_end_matches("kB").trim().parse().ok());
    kib.unwrap_or(0_u64) / 1024
}

/// Starts an ssh server on loopback. Returns it with the command by which `rsync` reaches it.
async fn ssh_server(dir: &Path) -> (Proc, String) {
    let (key, address) = (dir.join("ssh-key").display().to_string(), net::fresh());
    let mut keygen = Command::new("ssh-keygen");
    keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", &key]);
    time(keygen);
    let mut sshd = Command::new("/usr/sbin/sshd");
    sshd.args(["-D", "-f", "/dev/null", "-h", &key, "-oStrictModes=no", "-oPidFile=none"]);
    sshd.args([format!("-oListenAddress={address}"), format!("-oAuthorizedKeysFile={key}.pub")]);
    let server = Proc::spawn("sshd", &mut sshd, dir);
    wait::until_true("sshd listens", SETTLE_TIMEOUT, || async { std::net::TcpStream::connect(address).is_ok() }).await;
    let trust = "-oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null";
    (server, format!("ssh -F none -i {key} -p {} -oHostName={} {trust}", address.port(), address.ip()))
}

async fn large_file(cluster: &mut Cluster, plan: Plan) -> Vec<Vec<String>> {
    let (cli, dir) = (cluster.cli(), cluster.dir().to_owned());
    let (_server, ssh) = ssh_server(&dir).await;
    let mut pids: Vec<_> = cluster.nodes.iter_mut().map(|node| node.process().pid()).collect();
    pids.push(cluster.agents[0].process().pid());
    let before: Vec<_> = pids.iter().map(peak_mib).collect();
    let mut seconds: [Vec<f64>; 4] = Default::default();
    for _ in 0..plan.rounds {
        write_random(&dir.join("large"), u64::from(plan.mib) << 20);
        let mut rsync = Command::new("rsync");
        rsync.current_dir(&dir).args(["-e", &ssh, "large", &format!("peer:{}/copy", dir.display())]);
        seconds[0].push(time(rsync));
        fs::remove_file(dir.join("copy")).expect("rsync has made a copy");
        let submit = ["job", "submit", "--name", "large", "--hold", "--input-file", "large", "--output-file", "large"];
        seconds[1].push(time(cli.command(&[&submit[..], &["--", "true"]].concat())));
        fs::remove_file(dir.join("large")).expect("the file is there");
        time(cli.command(&["job", "release", "large"]));
        seconds[2].push(time(cli.command(&["job", "wait", "large"])));
        seconds[3].push(time(cli.command(&["job", "download", "large"])));
    }
    let [rsync, upload, job, download] = seconds.map(|seconds| f64::from(plan.mib) / median(&seconds));
    let rate = |what: &str, rate: f64| {
        vec![what.to_owned(), format!("{rate:.0} MiB/s"), format!("rsync: {rsync:.0}"), format!("{:.2}", rate / rsync)]
    };
    let growth = pids.iter().zip(before).map(|(pid, before)| (peak_mib(pid) - before).to_string());
    let client = getrusage(UsageWho::RUSAGE_CHILDREN).map_or(0, |usage| usage.max_rss() / 1024);
    vec![
        rate("a large file, to two nodes", upload),
        rate("from there into a job, and packed again", job),
        rate("download", download),
        alone("more memory of nodes and agent", growth.collect::<Vec<_>>().join(", ") + " MiB"),
        alone("all memory of the command line", format!("{client} MiB")),
    ]
}

fn alone(what: &str, figure: String) -> Vec<String> {
    vec![what.to_owned(), figure, String::new(), String::new()]
}

fn small_files(cluster: &Cluster, rounds: usize) -> Vec<String> {
    let round = |round: usize| {
        let (from, to) = (format!("small-{round}"), format!("back-{round}"));
        fs::create_dir(cluster.dir().join(&from)).expect("a folder can be made");
        (0..SMALL_FILES).for_each(|n| write_random(&cluster.dir().join(format!("{from}/{n}")), SMALL_FILE_LEN));
        // The job changes a file, so that its outputs are another bundle than its inputs.
        let run = ["job", "run", "--send", &from, "--output-file", "*", "--fetch", &to, "--", "touch", "0"];
        time(cluster.cli().command(&run))
    };
    alone("10,000 files of 10 KB, in and out", format!("{:.2} s", median(&(0..rounds).map(round).collect::<Vec<_>>())))
}

fn unchanged(cluster: &Cluster, checkout: &Path, rounds: usize) -> Vec<String> {
    let round = |_| {
        let begun = SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set").as_secs_f64();
        let run = ["job", "run", "--send", &checkout.to_string_lossy(), "--", "date", "+%s.%N"];
        let said = cluster.cli().command(&run).output().expect("the command starts").stdout;
        String::from_utf8_lossy(&said).trim().parse::<f64>().expect("the job prints the time") - begun
    };
    let seconds: Vec<_> = (0..=rounds).map(round).collect();
    alone("an unchanged checkout, to the first instruction", format!("{:.2} s", median(&seconds[1..])))
}

fn tasks(cluster: &Cluster, plan: Plan) -> Vec<String> {
    let rate = |rest: &[&str]| {
        let submit = ["job", "submit", "--name", "tasks", "--array", &format!("1-{}", plan.tasks)];
        let submitted = time(cluster.cli().command(&[&submit, rest].concat()));
        f64::from(plan.tasks) / (submitted + time(cluster.cli().command(&["job", "wait", "tasks"])))
    };
    let round = |_| {
        let files = rate(&["--output-file", "n", "--", "/bin/sh", "-c", "echo $HODEI_JOB_ID > n"]);
        (files, rate(&["--", "/bin/sh", "-c", "echo $HODEI_JOB_ID"]))
    };
    let (files, lines): (Vec<_>, Vec<_>) = (0..plan.rounds).map(round).unzip();
    let (files, lines) = (median(&files), median(&lines));
    let cells = [format!("{files:.0}/s"), format!("a line: {lines:.0}"), format!("{:.2}", files / lines)];
    [["tasks that keep a small file".to_owned()].as_slice(), &cells].concat()
}
