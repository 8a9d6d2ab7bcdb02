//! What each checker requires, in one line for readers who do not know Hodei's promises.

pub(super) struct Rule {
    pub(super) text: &'static str,
    /// The unit of [`Report::judged`](crate::check::Report::judged), such as `submissions`.
    pub(super) unit: &'static str,
}

/// The rule of the checker with this name. Its text is empty if there is no such checker.
pub(super) fn of(checker: &str) -> Rule {
    let (unit, text) = match checker {
        "set" => ("submissions", "No acknowledged job is lost, and no rejected job appears."),
        "automaton" => ("observations", "A job changes its state only as permitted, and a terminal state is final."),
        "overlap" => ("attempts", "Two attempts of a job never run at once, as the job's own processes record it."),
        "executed" => ("checks", "What a job's processes record agrees with what the cluster reports."),
        "fence" => ("checks", "A result with an old fencing token is never accepted."),
        "idempotency" => ("checks", "One idempotency key creates one job."),
        "token" => ("enrollments", "A one-time token admits one party, also across a partition."),
        "wgl" => ("objects", "Each register and each job's status is linearizable, so no retry applies twice."),
        "order" => ("checks", "The log positions in answers agree with real time."),
        "logs" => ("messages", "A job's log has no gaps or duplicates and keeps its order, on every node."),
        "watch" => ("events", "An event stream has no gaps or duplicates, also if it resumes on another node."),
        "raft" => ("polls", "A term has one leader, an index has one entry, and committed entries stay."),
        "hash" => ("comparisons", "Nodes that have applied the same entries have the same state."),
        "residue" => ("inventory", "Finished attempts leave no process or directory behind."),
        "overcommit" => ("assignments", "No worker runs more jobs than its capacity allows."),
        "placement" => ("checks", "An attempt runs on the worker to which it was assigned, and all nodes agree."),
        "identity" => ("checks", "A removed identity is never served again."),
        "planned" => ("checks", "A job starts after its dependencies, and no concurrency limit is exceeded."),
        "flows" => ("checks", "Every output of a pipeline is exact, or is reported as removed."),
        "checkpoints" => ("checks", "An attempt resumes from the newest recorded checkpoint, whole."),
        "outage" => ("attempts", "An attempt that runs when an outage begins continues after it."),
        "damage" => ("files", "A node with damaged files never serves wrong data."),
        "liveness" => ("deadlines", "After a fault, a majority has a leader within 3 s and jobs proceed within 10 s."),
        "coverage" => {
            ("operations", "Every planned fault happened, the leader changed, and no node crashed by itself.")
        }
        _ => ("checks", ""),
    };
    Rule { text, unit }
}
