//! The flag `--resume` of `job retry` and `pipeline retry`.

use hodei_api_types::convert::checkpoints::parse_resume;
use hodei_proto::v1::Resume;
use hodei_state::checkpoint::{CHECKPOINT_LEVEL, PROBATION_LEVEL};

use super::feature_level;
use crate::{client::Client, exit::Failure};

#[derive(Debug, clap::Args)]
pub struct ResumeFlag {
    /// The checkpoint to resume from (default newest)
    #[arg(long, value_name = "CHECKPOINT", value_parser = ["newest", "previous", "unconfirmed", "none"])]
    resume: Option<String>,
}

impl ResumeFlag {
    /// The value for the request. Fails if a node might ignore it.
    pub async fn resolve(&self, client: &Client) -> Result<Resume, Failure> {
        let resume = parse_resume(self.resume.as_deref()).map_err(|bad| Failure::bad_input(bad.to_string()))?;
        match resume {
            Resume::Newest => {}
            Resume::Previous | Resume::None => feature_level::require(client, CHECKPOINT_LEVEL, "--resume").await?,
            Resume::Unconfirmed => feature_level::require(client, PROBATION_LEVEL, "--resume unconfirmed").await?,
        }
        Ok(resume)
    }
}
