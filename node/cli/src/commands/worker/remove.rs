//! `worker remove`.

use hodei_api_types::json::RemovedWorker;
use hodei_proto::v1::UnregisterWorkerRequest;
use hodei_state::ids::WorkerId;

use super::{get::get_unique, worker_help};
use crate::{Global, exit::CommandResult, output};

/// Remove a worker permanently. Its agent can never reconnect, not even with the same key under another id.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node worker drain build-7 && hodei-node worker remove build-7")]
pub struct Args {
    #[arg(value_name = "ID", help = worker_help!())]
    worker: String,
    /// Remove it even if it runs jobs or has undelivered output; each job is requeued only when its lease expires
    #[arg(long)]
    force: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        // Do not look up a full id: an agent that has enrolled but never connected has no worker to find.
        let (worker_id, hostname) = match self.worker.parse::<WorkerId>() {
            Ok(id) => (id.to_string(), String::new()),
            Err(_) => get_unique(&client, &self.worker).await.map(|worker| (worker.id, worker.hostname))?,
        };

        let message = UnregisterWorkerRequest { worker_id: worker_id.clone(), force: self.force, ..Default::default() };
        client.write(&message).await?;
        let removed = RemovedWorker::new(worker_id);
        let worker = output::subject(&hostname, &removed.id);
        output::print_value(global.output, &format!("worker {worker} is removed"), &removed, &removed.id)
    }
}
