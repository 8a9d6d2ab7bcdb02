//! The messages about a cluster and who belongs to it.

use hodei_proto::v1::{
    AttemptRef, Backup, Finding, Identity, NodeStatus, PendingUpgrade, Role, SchedulerWeights, Secret, SecretUse,
    SetAsidePolicy, StatusResponse, Team, Token, User,
};

use super::{CLUSTER, JOB, NOON, TOKEN, WORKER, admin, position};

pub fn cluster() -> StatusResponse {
    StatusResponse {
        cluster_id: CLUSTER.into(),
        leader: Some(1),
        term: 3,
        applied_index: 1_042,
        nodes: vec![NodeStatus {
            id: 2,
            address: "10.0.0.2:50051".into(),
            role: "voter".into(),
            healthy: true,
            applied_index: 1_041,
            version: "0.1.0".into(),
            heard_ms_ago: Some(150),
            agents: 12,
        }],
        elections: vec![hodei_proto::v1::Election { term: 3, leader: 1, at_ms: NOON }],
        answered_by: 1,
        quorum: true,
        feature_level: 1,
        state_hash: "00ff".into(),
        rights: "shared".into(),
        can_notify: true,
        retention: Some(hodei_proto::v1::Retention { age_ms: 604_800_000, count: 100_000, when_full: "refuse".into() }),
        warnings: vec!["the disk is nearly full".into()],
        applied: position(),
        committed: position(),
        last_log: position(),
        upgrade: Some(PendingUpgrade {
            feature_level: 2,
            begun: true,
            off: vec![3],
            old: vec![1, 2],
            never: vec![1],
            losses: vec!["plain users lose these pools: local".into()],
            due_in_ms: Some(604_800_000),
        }),
        findings: vec![finding()],
    }
}

pub fn finding() -> Finding {
    Finding {
        code: "disk".into(),
        severity: "warning".into(),
        about: "node/3".into(),
        message: "node 3 has 9 % of its disk left".into(),
        command: "df".into(),
    }
}

pub fn backup() -> Backup {
    Backup { address: "s3://b/h/1/0/2023-11-14T22-13-20Z.tar.zst.age".into(), taken_at_ms: NOON, bytes: 1_042 }
}

/// It can be used until the year 2100.
pub fn token() -> Token {
    Token {
        team: "web".into(),
        id: TOKEN.into(),
        role: Role::Agent.into(),
        created_at_ms: NOON,
        expires_at_ms: 4_102_444_800_000,
        uses_left: 9,
        revoked: false,
        issued: vec![Identity { role: Role::Agent.into(), id: WORKER.into(), name: String::new() }],
        name: String::new(),
    }
}

pub fn user() -> User {
    User {
        identity: admin(),
        enrolled_at_ms: NOON,
        revoked_at_ms: NOON + 60_000,
        account: "ana".into(),
        teams: vec!["web".into()],
        default_team: "web".into(),
        email: "ana@example.org".into(),
        keys: 2,
    }
}

pub fn team() -> Team {
    Team { name: "web".into(), members: admin().into_iter().collect() }
}

pub fn secret() -> Secret {
    Secret {
        link: None,
        name: "db/password".into(),
        version: 4,
        created_at_ms: NOON,
        put_at_ms: NOON + 60_000,
        put_by: admin(),
        users: Some(hodei_proto::v1::SecretUsers { users: admin().into_iter().collect() }),
    }
}

pub fn secret_use() -> SecretUse {
    SecretUse {
        name: "db/password".into(),
        version: 4,
        attempt: Some(AttemptRef { job_id: JOB.into(), attempt: 2, fence: 1_040 }),
        worker_id: WORKER.into(),
        job_name: "nightly".into(),
        hostname: "build-7".into(),
        owner: admin(),
        at_ms: NOON + 1_000,
    }
}

pub fn weights() -> SchedulerWeights {
    SchedulerWeights { bin_packing: 100, spread: 1, load: 20, affinity: 50, reliability: 30 }
}

pub fn set_aside_policy() -> SetAsidePolicy {
    SetAsidePolicy { flaps: 3, window_ms: 600_000, first_ms: 60_000, longest_ms: 3_600_000 }
}
