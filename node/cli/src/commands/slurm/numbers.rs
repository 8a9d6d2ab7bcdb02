//! Slurm's job numbers. A batch job's number is the end of its id, which the client chooses, so every command takes it. The tasks
//! of an array, and retries from other clients, have numbers that only they know.

use std::env;

use hodei_api_types::error::code::UNKNOWN_JOB;
use hodei_proto::v1::Job;
use hodei_slurm::{batch::DIRECTORY_VARIABLE, numbers::NUMBERS};
use uuid::Uuid;

use crate::{
    client::Client,
    commands::job::get::get,
    exit::{Failure, code},
};

const NUMBER_TRIES: usize = 10;
/// The variables with a batch job's own numbers, and those with the ids that they mean. As in Slurm, the last task has the array's number.
const OWN: [(&str, &str); 2] = [("SLURM_ARRAY_JOB_ID", "HODEI_ARRAY_ID"), ("SLURM_JOB_ID", "HODEI_JOB_ID")];

pub fn is_batch_job(job: &Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.env.get("SLURM_CLUSTER_NAME")).is_some_and(|name| name == "hodei")
}

/// Inside a batch job, replaces its own number in a selector with its id.
pub fn translate(selector: &str) -> String {
    let (number, task) = selector.split_at(selector.find('[').unwrap_or(selector.len()));
    let own = OWN.iter().find(|(name, _)| env::var(name).is_ok_and(|value| value == number));
    // A worker may itself run in an allocation of a real Slurm.
    let id = own.filter(|_| env::var_os(DIRECTORY_VARIABLE).is_some()).and_then(|(_, name)| env::var(name).ok());
    id.map_or_else(|| selector.to_owned(), |id| id + task)
}

/// A job id that ends in a decimal number, and that number, which selects no job yet.
pub async fn unused_id(client: &Client) -> Result<(String, u32), Failure> {
    for _ in 0..NUMBER_TRIES {
        let number = rand::random_range(NUMBERS);
        match get(client, &number.to_string(), false).await {
            Err(failure) if failure.code == UNKNOWN_JOB => {
                let id = Uuid::now_v7().to_string();
                let digits = number.to_string();
                return Ok((format!("{}{digits}", &id[..id.len() - digits.len()]), number));
            }
            Err(failure) if failure.exit != code::FAILURE => return Err(failure),
            _ => {}
        }
    }
    Err(Failure::other("found no unused job number; try again"))
}
