//! The result of a command that changes one job, such as `job train (5399412b) is cancelled`.

use hodei_proto::v1::GetJobRequest;
use serde::Serialize;

use crate::{
    client::Client,
    commands::job::selector,
    output::{self, Output},
};

pub struct Confirmation<T> {
    id: String,
    sentence: String,
    json: T,
}

impl<T> Confirmation<T> {
    /// `predicate` completes the sentence about the job `id`. A terminal also gets the job's name, if a node tells it.
    pub async fn new(client: &Client, id: String, predicate: &str, json: T) -> Self {
        let name = if output::is_terminal() { name_of(client, &id).await } else { None };
        let job = output::subject(&name.unwrap_or_default(), &id);
        Self { sentence: format!("job {job} {predicate}"), id, json }
    }
}

async fn name_of(client: &Client, id: &str) -> Option<String> {
    let request = GetJobRequest { job: selector(id), stale: true, brief: true, ..GetJobRequest::default() };
    Some(client.read(&request).await.ok()?.job?.name)
}

impl<T: Serialize> Output for Confirmation<T> {
    fn table(&self) -> String {
        self.sentence.clone()
    }

    fn json(&self) -> impl Serialize {
        &self.json
    }

    fn quiet(&self) -> String {
        self.id.clone()
    }
}
