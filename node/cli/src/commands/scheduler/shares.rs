//! `scheduler shares`.

use hodei_api_types::json::Share;
use hodei_proto::v1::{self, GetSharesRequest, GetSharesResponse};

use crate::{Global, exit::CommandResult, output};

/// Show whose turn it is under fair share.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "TARGET and USAGE are a row's parts of the weights and of the recent usage under its parent. The row with the least\nusage for its weight comes first, and gets the next turn.\n\nExample:\n  hodei-node scheduler shares"
)]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&GetSharesRequest {}).await?;
        if answer.shares_left_off > 0 {
            output::note(format_args!("hodei: {} more rows are not shown", answer.shares_left_off));
        }

        let shares: Vec<_> = answer.shares.iter().map(Share::from).collect();
        let names: Vec<_> = shares.iter().map(|share| share.name.as_str()).collect();
        output::print_value(global.output, &table(&answer), &shares, &names.join("\n"))
    }
}

fn table(answer: &GetSharesResponse) -> String {
    if !answer.has_weights {
        return "Fair share is off, because no weight is set. To turn it on: hodei-node limit put 'user:*' --weight 1"
            .to_owned();
    }
    if answer.shares.is_empty() {
        return "There are no jobs, and there is no recent usage.".to_owned();
    }
    output::table(["NAME", "WEIGHT", "TARGET", "USAGE", "RUNNING", "WAITING"], answer.shares.iter().map(row))
}

fn row(share: &v1::Share) -> [String; 6] {
    let depth = match share.parent.split_once(':') {
        None => 0,
        Some(("queue", _)) => 1,
        Some(_) => 2,
    };
    let percent = |part: f64| format!("{:.0}%", part * 100.0);

    [
        "  ".repeat(depth) + &share.name,
        share.weight.to_string(),
        percent(share.target),
        percent(share.usage),
        share.running.to_string(),
        share.waiting.to_string(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_a_tree_or_says_why_it_is_empty() {
        let mut answer = GetSharesResponse::default();
        assert!(table(&answer).contains("no weight is set"));
        answer.has_weights = true;
        assert!(table(&answer).contains("no recent usage"));

        for (name, parent) in [("queue:ci", ""), ("team:web", "queue:ci"), ("user:ana", "team:web")] {
            answer.shares.push(v1::Share {
                name: name.into(),
                parent: parent.into(),
                weight: 3,
                target: 0.75,
                usage: 0.5,
                running: 2,
                waiting: 1,
            });
        }
        let expected = [
            "NAME          WEIGHT  TARGET  USAGE  RUNNING  WAITING",
            "queue:ci      3       75%     50%    2        1",
            "  team:web    3       75%     50%    2        1",
            "    user:ana  3       75%     50%    2        1",
        ];
        assert_eq!(table(&answer), expected.join("\n"));
    }
}
