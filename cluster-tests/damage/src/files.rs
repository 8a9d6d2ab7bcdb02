//! Every file that a node or an agent writes below its data directory, with the test that damages the file and what the
//! product does then.
//!
//! `cluster-tests/tests/durability/durable_files.rs` shows that the table is complete: it runs a cluster through everything it can
//! do and looks up each file that it finds.

/// Whose data directory a file is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Of {
    /// A node's.
    Node,
    /// An agent's. Its watchdogs and guardians write there, too.
    Agent,
}

/// How damage to a file is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    /// This test damages the file.
    By(&'static str),
    /// No test is needed: the product does not rely on the content, for this reason.
    Needless(&'static str),
}

/// What happens if an older copy of a file is put back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stale {
    /// The test puts older copies back. The text says what the product does then.
    Tried(&'static str),
    /// There is never an older copy, or it does no harm, for this reason.
    Never(&'static str),
}

/// One kind of file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// Whose data directory the file is in.
    pub of: Of,
    /// The path below the data directory. `*` stands for anything but `/`, `**` for anything.
    pub path: &'static str,
    /// What the file holds, and how damage is noticed.
    pub what: &'static str,
    pub shown: Shown,
    /// What happens with an older copy.
    pub stale: Stale,
}

const LOG: Shown = Shown::By("raft/tests/storage_damage.rs");
const STATE: Shown = Shown::By("raft/tests/state_damage.rs");
const TRANSFER: Shown = Shown::By("raft/src/service/receive.rs");
const NODE: Shown = Shown::By("node/server/tests/inside/damage.rs");
const JOB_LOGS: Shown = Shown::By("node/logs/src/damage.rs");
const BUNDLES: Shown = Shown::By("node/logs/src/bundles/damage.rs");
const AGENT: Shown = Shown::By("agent/tests/damage.rs");

const WRITTEN_ONCE: Stale = Stale::Never("the file is written only once");
const RENEWED: Stale = Stale::Never("an older certificate is still valid, and the agent renews it at once");
const NOT_READ: Stale = Stale::Never("the product does not read the file");

const fn node(path: &'static str, what: &'static str, shown: Shown, stale: Stale) -> Row {
    Row { of: Of::Node, path, what, shown, stale }
}

const fn agent(path: &'static str, what: &'static str, shown: Shown, stale: Stale) -> Row {
    Row { of: Of::Agent, path, what, shown, stale }
}

/// The table. A path belongs to the first row that fits.
pub const FILES: &[Row] = &[
    // Temporary files. They count only after they are renamed. Otherwise they are removed or written again.
    node(
        "**/.*.new",
        "a small file that is being written",
        Shown::Needless("the next write removes the file first"),
        NOT_READ,
    ),
    node(
        ".*.new",
        "the same in the data directory itself",
        Shown::Needless("the next write removes the file first"),
        NOT_READ,
    ),
    node("**/*.tmp", "a file that is being written", Shown::Needless("the next start removes the file"), NOT_READ),
    node("lock", "no content: the file is only locked", Shown::Needless("the file is empty"), NOT_READ),
    node(
        "identity.toml",
        "the node's identity; sealed",
        NODE,
        Stale::Tried(
            "from before the node had a log: the log is found and recorded again; from an earlier start: the state has the newest; of a founder: \
             the cluster answers that it exists already; from before a replacement: the certificate has another id",
        ),
    ),
    node(
        "peers.toml",
        "the addresses of the other nodes; sealed",
        NODE,
        Stale::Tried(
            "the node tries the old addresses. The node that answers there proves its identity and names the current addresses",
        ),
    ),
    node(
        "settings.toml",
        "the settings that the node was created with; sealed",
        Shown::Needless("a damaged file is refused; without the file, flags give the same settings"),
        WRITTEN_ONCE,
    ),
    node(
        "address.toml",
        "the address that the node had last; sealed",
        Shown::Needless("without the file, the state has the address"),
        Stale::Never("with an older file, the node only looks for a copy of itself at an earlier address"),
    ),
    node(
        "backup.toml",
        "the directory in which the node has seen backups; sealed",
        Shown::Needless("without the file, the node only misses that the directory is not mounted"),
        Stale::Never("a file that names another directory is ignored"),
    ),
    node(
        "alerts",
        "the findings that the alert command was told",
        Shown::Needless("without the file, a finding is told again, or its end is not told"),
        Stale::Never("with an older file, the end of a finding is told again"),
    ),
    node("backup/*", "a backup that is being made", Shown::Needless("the next start removes the directory"), NOT_READ),
    node("pki/ca.pem", "the certificates of the certificate authority; sealed", NODE, WRITTEN_ONCE),
    node("pki/ca.key", "the key of the certificate authority; sealed", NODE, WRITTEN_ONCE),
    node(
        "pki/node.pem",
        "this node's certificate; sealed",
        NODE,
        Stale::Tried("an older certificate is valid until it is renewed; a certificate for another id is refused"),
    ),
    node(
        "pki/node.key",
        "this node's key; sealed",
        NODE,
        Stale::Tried("from before a replacement: the certificate is for another key"),
    ),
    node(
        "pki/http.pem",
        "key and certificate of the HTTP port; sealed",
        Shown::Needless("the node replaces a damaged certificate"),
        Stale::Never("an older certificate is valid until it must be renewed"),
    ),
    node("pki/secrets.key", "the key that encrypts secrets; sealed", NODE, WRITTEN_ONCE),
    node("pki/enrolment.toml", "the request with which the node joins a cluster; sealed", NODE, WRITTEN_ONCE),
    node("pki/replacement.key", "the key for the request to replace this node; sealed", NODE, WRITTEN_ONCE),
    node(
        "pki/replacement.toml",
        "the request to replace this node, and its answer; sealed",
        NODE,
        Stale::Tried("without the answer: the node sends the same request again and gets the same answer"),
    ),
    node(
        "audit/*.jsonl",
        "who changed what, for people and log collectors",
        Shown::Needless("the product does not read the file; a torn line ends where the next one begins"),
        NOT_READ,
    ),
    node("admin/ca.pem", "the first administrator's identity, for the command line; sealed", NODE, WRITTEN_ONCE),
    node("admin/cert.pem", "the same", NODE, WRITTEN_ONCE),
    node("admin/key.pem", "the same", NODE, WRITTEN_ONCE),
    node(
        "wal/*.wal",
        "a segment of the log: CRC32C and a chain over all records",
        LOG,
        Stale::Tried("the segment ends before the high-water mark, or its records are not valid"),
    ),
    node(
        "wal/mark",
        "the log's high-water mark: two slots with a CRC32C each, and a copy of the newest records",
        LOG,
        Stale::Tried("records after an older mark are kept"),
    ),
    node(
        "wal/owner.toml",
        "the id of the node that wrote the log; sealed",
        NODE,
        Stale::Tried("from before a replacement: the log belongs to another node"),
    ),
    node(
        "log-owner.toml",
        "says that `wal/owner.toml` exists; sealed",
        NODE,
        Stale::Tried("from before a replacement: the file counts only if the log names no owner"),
    ),
    node(
        "*/damaged/**",
        "files of a replaced replica, in a directory that is a mount point",
        Shown::Needless("only people read the file"),
        NOT_READ,
    ),
    node(
        "db/**",
        "the state, written after the log: CRC32C over each page of rows, a hash over all",
        STATE,
        Stale::Tried(
            "the state ends at an entry that the log has: later entries are applied again; otherwise the state is built again",
        ),
    ),
    node(
        "snapshots/*.snap",
        "the state at an entry: CRC32C over each block, a hash over all",
        STATE,
        Stale::Tried("the log must reach the entry of the snapshot"),
    ),
    node(
        "snapshots/*.partial",
        "the received part of a snapshot: verified as a whole before it is installed",
        TRANSFER,
        Stale::Tried("the leader sends the missing part"),
    ),
    node("payloads/*", "a job's script: named by its SHA-256", STATE, WRITTEN_ONCE),
    node(
        "logs/cache/*",
        "copies of logs from other nodes",
        Shown::Needless("the next start removes the files"),
        NOT_READ,
    ),
    node(
        "logs/*/*.log",
        "the output of an attempt: CRC32C over each frame; the end of the attempt has figures and a checksum",
        JOB_LOGS,
        Stale::Tried("the output is shorter than the figures at the end of the attempt"),
    ),
    node(
        "logs/*/*.index",
        "checkpoints of a long log: CRC32C over each; the log must go on at the last one",
        JOB_LOGS,
        Stale::Tried("the log is read from its last checkpoint on"),
    ),
    node(
        "logs/segments/*.segment",
        "small logs: a salted CRC32C over each record and over the footer; the end of each attempt has figures and a checksum",
        JOB_LOGS,
        Stale::Tried("logs are missing, or shorter than the figures at the end of their attempts"),
    ),
    node(
        "logs/segments/*.new",
        "a segment that is being rewritten",
        Shown::Needless("the next start removes the file"),
        NOT_READ,
    ),
    node(
        "logs/bundles/*.bundle",
        "a large bundle of files: CRC32C over each block; the state has its size",
        BUNDLES,
        WRITTEN_ONCE,
    ),
    node(
        "logs/bundles/segments/*.segment",
        "small bundles of files: a salted CRC32C over each record and over the footer",
        BUNDLES,
        Stale::Tried("bundles are missing, and their other holder copies them again"),
    ),
    node(
        "logs/bundles/segments/*.new",
        "a segment that is being rewritten",
        Shown::Needless("the next start removes the file"),
        NOT_READ,
    ),
    node(
        "logs/bundles/partial/*",
        "an upload under way",
        Shown::Needless("the next start removes the files"),
        NOT_READ,
    ),
    node("damaged/**", "files of a replaced replica", Shown::Needless("only people read the file"), NOT_READ),
    node(
        "recovering/**",
        "a new replica in preparation",
        Shown::Needless("the node uses the replica only when it is complete and renamed"),
        NOT_READ,
    ),
    agent("**/*.new", "a file that is being written", Shown::Needless("the agent writes the file again"), NOT_READ),
    agent(
        "*.new",
        "the same in the data directory itself",
        Shown::Needless("the agent writes the file again"),
        NOT_READ,
    ),
    agent("lock", "no content: the file is only locked", Shown::Needless("the file is empty"), NOT_READ),
    agent(
        "place",
        "the location of this directory, and the id of its worker; sealed",
        AGENT,
        Stale::Tried("without the worker's id: the agent writes the id again"),
    ),
    agent("reserve/*", "no content: the file reserves disk space", Shown::Needless("the file is empty"), NOT_READ),
    agent(
        "state",
        "the last addresses of the nodes; sealed",
        AGENT,
        Stale::Tried("the agent tries the old addresses, as above"),
    ),
    agent("pki/ca.pem", "the certificates of the certificate authority; sealed", AGENT, RENEWED),
    agent("pki/cert.pem", "the agent's certificate; sealed", AGENT, RENEWED),
    agent("pki/key.pem", "the agent's key; sealed", AGENT, WRITTEN_ONCE),
    agent(
        "pki/token",
        "the SHA-256 of the token with which the agent enrolled",
        Shown::Needless("without the file, a removed agent does not enrol again by itself"),
        WRITTEN_ONCE,
    ),
    agent("pki/nonce", "the nonce of a request to enrol; sealed", AGENT, WRITTEN_ONCE),
    agent(
        "journal",
        "intent and result of each attempt; a CRC32C for each record",
        AGENT,
        Stale::Tried("attempts that are missing in the journal are not reported, and their leases run out"),
    ),
    agent("attempts/*/intent", "the intent of an attempt, from version 0.1.0; sealed", AGENT, WRITTEN_ONCE),
    agent("attempts/*/process", "the main process of an attempt; sealed", AGENT, WRITTEN_ONCE),
    agent(
        "attempts/*/spool-*",
        "the output of an attempt: CRC32C over each frame; the result has figures and a checksum",
        AGENT,
        Stale::Tried(
            "the output is shorter than the figures in the result, or than the progress that the watchdog has stored",
        ),
    ),
    agent("attempts/*/result", "the result of an attempt, from version 0.1.0; sealed", AGENT, WRITTEN_ONCE),
    agent(
        "attempts/*/ended",
        "the watchdog's final report; sealed",
        AGENT,
        Stale::Tried("without the length of the spool: the result is the same, and the log is reported as incomplete"),
    ),
    agent("attempts/*/rest-out", "standard output that no agent has read yet; sealed", AGENT, WRITTEN_ONCE),
    agent("attempts/*/rest-err", "the same of standard error", AGENT, WRITTEN_ONCE),
    agent("attempts/*/guardian", "no content: the file is only locked", Shown::Needless("the file is empty"), NOT_READ),
    agent("attempts/*/watchdog", "a socket", Shown::Needless("a socket has no content"), NOT_READ),
    agent(
        "attempts/*/watchdog.err",
        "error messages of a watchdog",
        Shown::Needless("only people read the file"),
        NOT_READ,
    ),
    agent(
        "attempts/*/nothing-left",
        "a mark: it counts that the file exists",
        Shown::Needless("the file is empty"),
        NOT_READ,
    ),
    agent(
        "slots/*/note-*",
        "the watchdog's note about the end of an attempt in this slot; sealed",
        AGENT,
        Stale::Tried("the note of an earlier attempt names that attempt"),
    ),
    agent("slots/*/guardian", "no content: the file is only locked", Shown::Needless("the file is empty"), NOT_READ),
    agent("slots/*/watchdog", "a socket", Shown::Needless("a socket has no content"), NOT_READ),
    agent(
        "slots/*/watchdog.err",
        "error messages of a watchdog",
        Shown::Needless("only people read the file"),
        NOT_READ,
    ),
    agent(
        "slots/*/nothing-left",
        "a mark: it counts that the file exists",
        Shown::Needless("the file is empty"),
        NOT_READ,
    ),
    agent(
        "slots/*/last-started",
        "the last attempt that was started in this slot, written by the guardian",
        Shown::Needless("an incomplete name is ignored, and so is the file after a restart of the machine"),
        WRITTEN_ONCE,
    ),
    agent(
        "slots/.*/**",
        "a directory that is being removed",
        Shown::Needless("the next start removes the directory"),
        NOT_READ,
    ),
    agent(
        "attempts/.*/**",
        "a directory that is being removed",
        Shown::Needless("the next start removes the directory"),
        NOT_READ,
    ),
    agent(
        "mirrors/**",
        "what isolated jobs see as `/etc`",
        Shown::Needless("the next agent builds them again"),
        NOT_READ,
    ),
    agent("work/**", "the jobs' own files", Shown::Needless("the next agent removes them unread"), NOT_READ),
];

/// Directories that are damaged as a whole. Each can be a mount of its own, so the mount can fail or can be that of
/// another node or agent.
pub const DIRECTORIES: &[Row] = &[
    node("wal", "`wal/owner.toml` names the owner, and `identity.toml` says that there is a log", NODE, NOT_READ),
    node("db", "the state names its cluster, and the log must know its last entry", STATE, NOT_READ),
    node("snapshots", "the state names its cluster, and the log must reach it", STATE, NOT_READ),
    node("payloads", "scripts are restored from snapshot and log, or reported as missing", STATE, NOT_READ),
    node("pki", "the certificate names cluster and node", NODE, NOT_READ),
    node("logs", "a missing log does not match the figures in the state", JOB_LOGS, NOT_READ),
    agent("pki", "`place` names the worker; without an identity the agent has to enrol anew", AGENT, NOT_READ),
    agent("attempts", "the cluster knows to which worker each attempt belongs", AGENT, NOT_READ),
];

pub fn directory(of: Of, path: &str) -> Option<&'static Row> {
    DIRECTORIES.iter().find(|row| row.of == of && row.path == path)
}

/// The row of a file, by its path below the data directory.
pub fn row(of: Of, path: &str) -> Option<&'static Row> {
    FILES.iter().find(|row| row.of == of && fits(row.path.as_bytes(), path.as_bytes()))
}

fn fits(pattern: &[u8], path: &[u8]) -> bool {
    let rest_from = |rest: &[u8], stop: fn(&u8) -> bool| {
        let end = path.iter().position(stop).unwrap_or(path.len());
        (0..=end).any(|skipped| fits(rest, &path[skipped..]))
    };
    match pattern {
        [] => path.is_empty(),
        [b'*', b'*', rest @ ..] => rest_from(rest, |_| false),
        [b'*', rest @ ..] => rest_from(rest, |byte| *byte == b'/'),
        [first, rest @ ..] => path.first() == Some(first) && fits(rest, &path[1..]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_the_first_row_that_fits() {
        let of = |of, path| row(of, path).map(|row| row.path);
        assert_eq!(of(Of::Node, "wal/00000000000000000042.wal"), Some("wal/*.wal"));
        assert_eq!(of(Of::Node, "wal/mark.tmp"), Some("**/*.tmp"));
        assert_eq!(of(Of::Node, "pki/.node.pem.new"), Some("**/.*.new"));
        assert_eq!(of(Of::Node, ".identity.toml.new"), Some(".*.new"));
        assert_eq!(of(Of::Node, "db/blobs/1"), Some("db/**"));
        assert_eq!(of(Of::Node, "logs/cache/x.log"), Some("logs/cache/*"));
        assert_eq!(of(Of::Node, "logs/job/1.1.log"), Some("logs/*/*.log"));
        assert_eq!(of(Of::Node, "logs/job/1.1.index"), Some("logs/*/*.index"));
        assert_eq!(of(Of::Agent, "attempts/job-1/spool-00000000000000000001"), Some("attempts/*/spool-*"));
        assert_eq!(of(Of::Agent, "attempts/job-1/ended.new"), Some("**/*.new"));
        for nobodys in ["notes", "pki/other", "wal/a/b.wal", "snapshots/x"] {
            assert_eq!(of(Of::Node, nobodys), None, "{nobodys}");
        }
    }
}
