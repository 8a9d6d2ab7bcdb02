//! Slurm's job numbers. The client chooses a batch job's id (a UUID) so that its last digits are the job's number.
//! Every command accepts an id suffix, so it accepts the number too. Array tasks, and retries that other clients have
//! submitted, do not have such ids. Their numbers are computed, and the cluster cannot look them up.

use std::env;

use hodei_api_types::error::code::UNKNOWN_JOB;
use hodei_proto::v1::Job;
use hodei_slurm::{batch::DIRECTORY_VARIABLE, numbers::NUMBERS};
use uuid::Uuid;

use crate::{
    client::Client,
    commands::job::status::get::get,
    exit::{Failure, code},
};

const MAX_NUMBER_TRIES: usize = 10;
/// Pairs of environment variables in a batch job: one holds a Slurm job number, and the other the matching Hodei id.
/// As in Slurm, an array and its last task share a number. The array comes first, so that number means the array.
const OWN_JOB_VARIABLES: [(&str, &str); 2] =
    [("SLURM_ARRAY_JOB_ID", "HODEI_ARRAY_ID"), ("SLURM_JOB_ID", "HODEI_JOB_ID")];

pub fn is_batch_job(job: &Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.env.get("SLURM_CLUSTER_NAME")).is_some_and(|name| name == "hodei")
}

/// If this process runs inside a batch job and `selector` has that job's number, replaces the number with the job's id.
pub fn translate(selector: &str) -> String {
    let (number, task) = selector.split_at(selector.find('[').unwrap_or(selector.len()));
    let own = OWN_JOB_VARIABLES.iter().find(|(name, _)| env::var(name).is_ok_and(|value| value == number));
    // Trust the variables only in one of Hodei's batch jobs: the worker itself may run in a real Slurm allocation.
    let id = own.filter(|_| env::var_os(DIRECTORY_VARIABLE).is_some()).and_then(|(_, name)| env::var(name).ok());
    id.map_or_else(|| selector.to_owned(), |id| id + task)
}

/// Picks a job number that matches no existing job. Returns a new job id that ends in it, and the number.
pub async fn unused_id(client: &Client) -> Result<(String, u32), Failure> {
    for _ in 0..MAX_NUMBER_TRIES {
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
