//! `debug bundle`: collects a report from each node, and writes a tar file.

use std::{
    fs::File,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::PathBuf,
};

use hodei_api_types::{clock, json};
use hodei_proto::v1::{GetNodeReportRequest, GetNodeReportResponse, GetQueueStatusRequest, StatusRequest};
use tar::{Builder, Header};

use crate::{
    Global,
    commands::doctor::Findings,
    exit::{CommandResult, Failure},
    output,
};

/// Write diagnostics to a tar file.
///
/// It contains the findings, the members, the queue, and the settings, metrics and recent log lines of each reachable node.
/// It contains no keys, secrets, scripts or job output, but names of jobs, users and machines: read it before you share it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node debug bundle\n  hodei-node debug bundle fault.tar")]
pub struct Args {
    /// File to write [default: hodei-debug-TIME.tar]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let status = client.read(&StatusRequest {}).await?;
        let queue = client.read(&GetQueueStatusRequest { stale: true }).await?;
        let mut entries = vec![
            ("cluster.json".to_owned(), pretty(json::Cluster::from(&status))),
            ("queue.json".to_owned(), pretty(json::Queue::from(&queue))),
            ("findings.json".to_owned(), pretty(Findings::fetch(global).await?.findings)),
        ];

        for node in &status.nodes {
            match report(global, &node.address).await {
                Ok(report) if report.node_id == node.id => {
                    let GetNodeReportResponse { version, settings, log, metrics, .. } = report;
                    let files = [("version", version), ("settings.toml", settings), ("log", log), ("metrics", metrics)];
                    for (name, text) in files {
                        entries.push((format!("node-{}/{name}", node.id), text));
                    }
                }
                Ok(_) => output::note(format_args!("node {} was not found at {}: skipping it", node.id, node.address)),
                Err(failure) => output::note(format_args!("skipping node {}: {failure}", node.id)),
            }
        }

        let default_name = || format!("hodei-debug-{}.tar", clock::unix_seconds()).into();
        let file = self.file.unwrap_or_else(default_name);
        write(&file, &entries)
            .map_err(|error| Failure::bad_input(format!("cannot write {}: {error}", file.display())))?;
        output::line(&file.display().to_string())?;
        Ok(0)
    }
}

fn pretty(value: impl serde::Serialize) -> String {
    format!("{:#}\n", json::value(value))
}

/// Fetches the report of the node at this address, without failing over to other nodes.
async fn report(global: &Global, address: &str) -> Result<GetNodeReportResponse, Failure> {
    let single_node = Global { server: vec![address.to_owned()], ..with_identity(global)? };
    single_node.client()?.read(&GetNodeReportRequest {}).await
}

/// Returns the options with the resolved identity made explicit, for use with a different server.
fn with_identity(global: &Global) -> Result<Global, Failure> {
    let identity = crate::identity::Target::resolve(global)?.identity;
    Ok(Global { identity: Some(identity), ..global.clone() })
}

fn write(path: &PathBuf, entries: &[(String, String)]) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let mut archive = Builder::new(file);
    for (name, text) in entries {
        let mut header = Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(u64::try_from(clock::unix_seconds()).unwrap_or_default());
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()?.flush()
}
