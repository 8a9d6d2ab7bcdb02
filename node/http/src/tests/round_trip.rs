//! What the API returns can be sent back, and changes nothing.
//!
//! The objects begin as messages that name every field, so a new field does not compile here until it has a random value.

use hodei_api_types::{json as shown, pool::Pool};
use hodei_proto::v1;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;

const SEEDS: u64 = 25;

struct Dice(StdRng);

impl Dice {
    fn number(&mut self, most: u32) -> u32 {
        self.0.random_range(1..=most)
    }

    fn one<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.0.random_range(0..all.len())]
    }

    fn name(&mut self) -> String {
        format!("n{}", self.number(1_000))
    }

    fn text(&mut self) -> String {
        self.one(&["", "plain", "007", "true", " a \"b\" $c ${d} ", "grün\n\t"]).to_owned()
    }

    fn seconds(&mut self) -> u64 {
        u64::from(self.number(3_000) + 60) * 1_000
    }

    fn constraint(&mut self) -> v1::Constraint {
        v1::Constraint { attribute: "label.zone".into(), operator: self.one(&["=", "!="]).into(), value: self.name() }
    }

    fn array(&mut self) -> v1::Array {
        let count = self.number(4);
        let has_gaps = self.one(&[true, false]);
        let entries = if self.one(&[true, false]) { (0..count).map(|_| self.text()).collect() } else { Vec::new() };
        let ids = if has_gaps { vec![v1::TaskNumbers { first: 3, step: 2, count: count + 1 }] } else { Vec::new() };
        let entries = if has_gaps && !entries.is_empty() { [entries, vec![self.name()]].concat() } else { entries };
        let max_parallel = self.number(9);
        let max_fails = self.number(9);
        v1::Array {
            count: if has_gaps { 0 } else { count },
            max_parallel,
            ids,
            max_fails,
            entries,
            entries_to_come: None,
        }
    }

    fn spec(&mut self, dependency: &str) -> v1::JobSpec {
        let shell = v1::command::Kind::Shell(v1::Shell { cmd: self.name(), args: vec![self.text(), self.text()] });
        let script = v1::command::Kind::Script(v1::Script { interpreter: "/bin/sh".into(), content: self.name() });
        v1::JobSpec {
            name: self.name(),
            command: Some(v1::Command { kind: Some(if self.one(&[true, false]) { shell } else { script }) }),
            env: [(self.name(), self.text())].into(),
            resources: Some(v1::Resources {
                cpu_millis: self.number(9_000).into(),
                memory_mb: self.number(9_000).into(),
                storage_mb: self.number(9_000).into(),
                gpu: self.number(4),
                gpu_hundredths: 0,
                architecture: self.one(&["x86_64", "aarch64"]).into(),
            }),
            timeout_ms: self.seconds() + 1,
            priority: self.one(&[-7, 0, 7]),
            labels: [(self.name(), self.one(&["", "x"]).to_owned())].into(),
            lost_after_ms: self.seconds(),
            retry: Some(v1::Retry {
                infrastructure: Some(self.number(3) - 1),
                failure: Some(self.number(3)),
                exit_codes: vec![75],
                timeout: Some(self.number(3) - 1),
                backoff_initial_ms: self.number(9_000).into(),
                backoff_max_ms: self.seconds(),
                max_attempts: self.number(9),
                preemption: Some(self.number(3) - 1),
            }),
            grace_period_ms: self.seconds(),
            output_policy: self.one(&[v1::OutputPolicy::Block, v1::OutputPolicy::Drop]).into(),
            constraints: vec![self.constraint()],
            preferences: vec![v1::Preference { constraint: Some(self.constraint()), weight: self.one(&[-5, 50]) }],
            depends_on: vec![dependency.to_owned()],
            array: self.one(&[true, true, false]).then(|| self.array()),
            image: format!("{}:1", self.name()),
            secrets: Vec::new(),
            user: self.name(),
            working_directory: format!("/{}", self.name()),
            preemptible: self.one(&[true, false]),
            run_if: self.one(&["", "failure", "always"]).into(),
            team: self.one(&["", "web"]).into(),
            warm: self.one(&["", "model"]).into(),
            setup_timeout_ms: self.one(&[0, 600_000]),
            captured_env: Vec::new(),
            charged_team: String::new(),
            // This node has no notify command.
            notify: String::new(),
            queue: self.name(),
            limits: vec![self.name()],
            start_at_ms: 4_000_000_000_000 + i64::from(self.number(9_000)),
            start_within_ms: Some(self.seconds()),
            // It excludes arrays and retries.
            attended: None,
            // It excludes arrays and images.
            machines: 0,
            exclusive: self.one(&[true, false]),
            services: [("db".to_owned(), self.service())].into(),
            // They exclude a working directory.
            files: None,
        }
    }

    fn service(&mut self) -> v1::Service {
        v1::Service {
            image: "postgres:17".to_owned(),
            port: 1 + self.number(9_000),
            env: [("VERSION".to_owned(), "3.10".to_owned())].into(),
            command: vec!["-N".to_owned(), String::new()],
            memory_mb: 8 + u64::from(self.number(9_000)),
        }
    }
}

impl Node {
    async fn put_object(&self, path: &str, body: &Value) -> Value {
        let request = Request::put(format!("/api/v1/{path}")).header(header::CONTENT_TYPE, "application/json");
        let (status, mut answer) = self.send(request.body(Body::from(body.to_string())).unwrap()).await;
        assert_eq!(status, StatusCode::OK, "{path}: {body}: {answer}");
        answer.as_object_mut().unwrap().remove("put_at");
        answer
    }

    async fn submitted(&self, spec: &Value) -> Value {
        let (status, job) = self.post("/api/v1/jobs", "", &json!({ "spec": spec })).await;
        assert_eq!(status, StatusCode::CREATED, "{spec}: {job}");
        self.get(&format!("/api/v1/jobs/{}", job["id"].as_str().unwrap())).await.1
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_has_the_spec_that_it_was_submitted_with() {
    let node = Node::start().await;
    node.put_object("teams/web", &json!({ "members": [ADMIN.to_string()] })).await;
    let first = node.submitted(&json!({ "run": "true" })).await;
    let dependency = first["id"].as_str().unwrap().trim_start_matches("job_");
    for seed in 0..SEEDS {
        let spec = shown::value(shown::Spec::from(&Dice(StdRng::seed_from_u64(seed)).spec(dependency)));
        assert_eq!(node.submitted(&spec).await["spec"], spec, "seed {seed}");
    }
    let many = node.submitted(&json!({ "run": "true", "array": { "entries": vec!["x".repeat(1_000); 300] } })).await;
    assert_eq!(many["spec"]["omitted"], json!(["array.entries"]));
    let (status, _) = node.post("/api/v1/jobs", "", &json!({ "spec": many["spec"] })).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "without its entries, it is another job");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_of_what_was_read_changes_nothing() {
    let node = Node::start().await;
    let file = "name = 'p'\nparams.value = {type = 'string', default = 'usual'}\njobs.a.run = 'true'";
    let team = node.put_object("teams/web", &json!({ "members": [ADMIN.to_string()] })).await;
    assert_eq!(node.put_object("teams/web", &team).await, team);
    node.put_object("templates/t", &json!({ "file": file, "team": "web" })).await;
    let template = node.get("/api/v1/templates/t").await.1;
    assert_eq!(node.put_object("templates/t", &template).await["existing"], true);
    node.put_object("providers/farm", &json!({ "kind": "process" })).await;
    for seed in 0..SEEDS {
        let mut dice = Dice(StdRng::seed_from_u64(seed));
        let (file, template) = dice.one(&[(file, ""), ("", "t"), ("", "t@1")]);
        let work = v1::ScheduledWork {
            file: file.into(),
            template: template.into(),
            params: [("value".into(), dice.text())].into(),
            ..v1::ScheduledWork::default()
        };
        let v1::PutScheduleRequest { name, cron, timezone, missed, overlap, work, expect_success_within_ms, team } =
            v1::PutScheduleRequest {
                name: "s".into(),
                cron: format!("{} 3 29 2 *", dice.number(59)),
                timezone: dice.one(&["UTC", "Europe/Madrid"]).into(),
                missed: dice.one(&["latest", "none"]).into(),
                overlap: dice.one(&["skip", "replace", "allow"]).into(),
                work: Some(work),
                expect_success_within_ms: dice.one(&[0, 86_400_001]),
                team: "web".into(),
            };
        let paused = dice.one(&[true, false]);
        let schedule = v1::Schedule {
            name,
            cron,
            timezone,
            missed,
            overlap,
            work,
            expect_success_within_ms,
            paused,
            team,
            ..v1::Schedule::default()
        };
        let limit = v1::Limit {
            name: "queue:q".into(),
            running: dice.one(&[None, Some(0), Some(7)]),
            weight: Some(dice.number(9)),
            ..v1::Limit::default()
        };
        let pool = v1::Pool {
            name: "p".into(),
            providers: vec!["farm".into()],
            image: String::new(),
            allowed_images: Vec::new(),
            size: Some(v1::Capacity {
                slots: dice.number(9),
                cpu_millis: dice.number(9_000).into(),
                memory_mb: dice.number(9_000).into(),
                ..v1::Capacity::default()
            }),
            labels: [(dice.name(), dice.name())].into(),
            max: dice.number(9),
            warm: 0,
            idle_ms: dice.number(9_000).into(),
            jobs_per_worker: Some(dice.number(9) - 1),
            pull: dice.one(&[v1::PullPolicy::Missing, v1::PullPolicy::Always, v1::PullPolicy::Never]).into(),
            auto_pull: seed % 2 == 0,
            start_within_ms: dice.one(&[0, 60_000]),
            architecture: String::new(),
            fixed_size: dice.one(&[false, true]),
            max_age_ms: dice.one(&[0, 60_000]),
            on_request: dice.one(&[false, true]),
            price: dice.one(&[None, Some(0.0), Some(0.14)]),
            startup_ms: None,
            team: dice.one(&["", "web"]).to_owned(),
        };
        for (path, given, computed) in [
            ("schedules/s", shown::value(shown::Schedule::from(&schedule)), &["owner", "next_at", "health"][..]),
            ("limits/queue:q", shown::value(shown::Limit::from(&limit)), &[]),
            ("pools/p", shown::value(Pool::from(&pool)), &[]),
        ] {
            let read = node.put_object(path, &given).await;
            for (field, value) in read.as_object().unwrap() {
                assert!(computed.contains(&field.as_str()) || *value == given[field], "seed {seed}: {field} of {read}");
            }
            assert_eq!(node.put_object(path, &read).await, read, "seed {seed}");
        }
    }
    node.stop().await;
}
