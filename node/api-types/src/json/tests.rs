//! Compares a filled object of each noun with its file in `golden/`. Programs rely on what is there: a release may add
//! keys, and nothing else. `UPDATE_GOLDENFILES=1 cargo test --workspace --lib each_noun` writes the files anew.

use std::{fs, path::Path};

use serde_json::Value;

use super::*;

fn objects() -> [(&'static str, Value); 24] {
    let scheduler = Scheduler {
        weights: (&examples::weights()).into(),
        set_aside: (&examples::set_aside_policy()).into(),
        backfill: Some("timeouts".to_owned()),
        half_life_ms: Some(604_800_000),
    };
    let events = examples::EVENTS.map(|kind| Event::from(&examples::event(kind)));
    [
        ("attempt", value(Attempt::from(&examples::attempt()))),
        ("backup", value(Backup::from(&examples::backup()))),
        ("bundle", value(Bundle::from(&examples::bundle()))),
        ("file", value(File::from(&examples::file()))),
        ("finding", value(Finding::from(&examples::finding()))),
        ("cluster", value(Cluster::from(&examples::cluster()))),
        ("events", value(events.as_slice())),
        ("explanation", value(Explanation::from(&examples::explanation()))),
        ("job", value(Job::from(&examples::job(examples::shell())))),
        (
            "provider",
            value(ProviderAndWorkers {
                provider: (&examples::provider()).into(),
                made: vec![(&examples::made_worker()).into()],
                capabilities: (&examples::capabilities()).into(),
            }),
        ),
        ("key", value(ApiKey::from(&examples::key()))),
        ("limit", value(Limit::from(&examples::limit()))),
        ("pipeline", value(PipelineAndJobs::from(&examples::pipeline()))),
        ("pool", value(crate::pool::Pool::from(&examples::pool()))),
        ("queue", value(Queue::from(&examples::queue()))),
        ("schedule", value(Schedule::from(&examples::schedule()))),
        ("scheduler", value(scheduler)),
        ("secret", value(Secret::from(&examples::secret()))),
        ("secret_use", value(SecretUse::from(&examples::secret_use()))),
        ("team", value(Team::from(&examples::team()))),
        ("template", value(TemplateFile::from(&examples::template()))),
        ("token", value(Token::from(&examples::token()))),
        ("user", value(User::from(&examples::user()))),
        ("worker", value(WorkerAndAttempts::from(&examples::worker()))),
    ]
}

#[test]
fn each_noun_is_sent_as_its_golden_file() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/json/golden");
    for (noun, object) in objects() {
        let path = folder.join(noun).with_extension("json");
        let text = format!("{object:#}\n");
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(&path, &text).unwrap();
        }
        assert_eq!(text, fs::read_to_string(&path).unwrap_or_default(), "{}", path.display());
    }
}
