//! `doctor`.

use hodei_api_types::json::Finding;
use hodei_client::pki::user::UserIdentity;
use hodei_proto::v1::{self, ListFindingsRequest};
use serde::Serialize;

use crate::{
    Global,
    exit::{CommandResult, Failure, code},
    identity::Target,
    output::{self, Output},
};

/// `doctor` warns if the user's certificate expires within this many days.
const EXPIRY_WARNING_DAYS: i64 = 30;

/// Check the cluster for problems, and suggest a command for each.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node doctor || mail -s 'hodei needs you' ops@acme.com\n\nExits with 1 if a finding needs action. With three or more voters, exit code 0 means that any one node may be wiped.\ndocs/operate/monitoring.md lists all findings."
)]
pub struct Args {}

pub struct Findings {
    /// The node that answered.
    pub answered_by: u64,
    /// The findings, the most important first.
    pub findings: Vec<Finding>,
}

impl Output for Findings {
    fn table(&self) -> String {
        if self.findings.is_empty() {
            return format!("node {} has found nothing to do", self.answered_by);
        }

        let text = self.findings.iter().map(|Finding { severity, message, command, .. }| match command {
            Some(command) => format!("{severity}: {}\n  {command}", output::one_line(message)),
            None => format!("{severity}: {}", output::one_line(message)),
        });
        text.collect::<Vec<_>>().join("\n")
    }

    fn json(&self) -> impl Serialize {
        &self.findings
    }

    fn quiet(&self) -> String {
        self.findings.iter().map(|finding| finding.code.as_str()).collect::<Vec<_>>().join("\n")
    }
}

impl Findings {
    pub async fn fetch(global: &Global) -> Result<Self, Failure> {
        let answer = global.client()?.read_from_healthy_node(&ListFindingsRequest {}, is_healthy).await?;
        Ok(Self { answered_by: answer.answered_by, findings: answer.findings.iter().map(Finding::from).collect() })
    }
}

/// Whether the node that answered is healthy enough to judge the cluster. If not, the client tries other nodes.
fn is_healthy(answer: &v1::ListFindingsResponse) -> bool {
    let responder = format!("node/{}", answer.answered_by);
    !answer.findings.iter().any(|finding| match finding.code.as_str() {
        "no_quorum" => true,
        "no_leader" | "node_cut_off" | "disk_hangs" => finding.about == responder,
        _ => false,
    })
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let mut report = Findings::fetch(global).await?;
        report.findings.extend(expiry_finding(global));
        output::print(global.output, &report)?;

        let must_act = report.findings.iter().any(|finding| finding.severity != "notice");
        Ok(if must_act { code::FAILURE } else { 0 })
    }
}

/// A finding if the user's certificate expires soon. Nodes cannot report this, because only the client has the file.
fn expiry_finding(global: &Global) -> Option<Finding> {
    let identity = UserIdentity::read(&Target::resolve(global).ok()?.identity).ok()?;
    let days = identity.seconds_left().div_euclid(86_400);
    (days < EXPIRY_WARNING_DAYS).then(|| {
        Finding::from(&v1::Finding {
            code: "person_ends".to_owned(),
            severity: "warning".to_owned(),
            about: String::new(),
            message: format!("your identity in {} ends in {days} days", identity.dir.display()),
            command: "hodei-node renew".to_owned(),
        })
    })
}
