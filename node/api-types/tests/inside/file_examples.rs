//! Examples of files.

use hodei_proto::v1::{Bundle, File, Input, JobFiles, Output};

use super::{EARLIER_JOB, NOON};

pub fn bundle() -> Bundle {
    Bundle { digest: "5e".repeat(32), size: 4_000, unpacked: 12_000, files: 3 }
}

pub fn file() -> File {
    File {
        path: "dist/latest".into(),
        kind: "link".into(),
        size: 7,
        mode: 0o755,
        modified_at_ms: NOON,
        target: "app.deb".into(),
    }
}

pub fn files() -> JobFiles {
    JobFiles {
        bundles: vec![bundle().digest],
        inputs: vec![Input { job_id: EARLIER_JOB.into(), path: "dist/*".into(), to: "debs".into(), optional: true }],
        outputs: vec![Output { path: "report".into(), optional: true }],
        excluded_outputs: vec!["**/*.tmp".into()],
        checkpoint: "ckpt".into(),
        other_checkpoints: Vec::new(),
        checkpoint_every_ms: 300_000,
    }
}
