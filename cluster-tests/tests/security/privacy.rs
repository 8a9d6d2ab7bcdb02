//! Private rights on a real node: what one user can learn of another's work, and what a team shares.

mod every_operation;

use std::fs;

use cluster_tests::{Client, Cluster, cluster::SETTLE_TIMEOUT, terminal::piped, wait};
use hodei_proto::v1::{
    FileSelector, JobSelector, ListBundlesRequest, UploadRequest, file_selector::Of,
    file_service_client::FileServiceClient, upload_response::Kind,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    time::timeout,
};

use crate::security::{confinement::prevent_isolation, rights::assert_refused};

fn client(cluster: &Cluster, user: &str) -> Client {
    Client::new(cluster.nodes[0].address, &cluster.dir().join(user)).unwrap()
}

fn selector(job: &str) -> JobSelector {
    JobSelector { text: job.to_owned() }
}

async fn first_bundle(client: &Client, job: &str, inputs: bool) -> hodei_proto::v1::Bundle {
    let files = Some(FileSelector { of: Some(Of::Job(selector(job))), inputs, ..FileSelector::default() });
    let mut bundles = FileServiceClient::new(client.channel())
        .list_bundles(ListBundlesRequest { files, reads_parts: true })
        .await
        .unwrap();
    bundles.get_mut().message().await.unwrap().unwrap().bundles.remove(0).bundle.unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_team_shares_its_jobs_until_a_member_is_removed() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let admin = cluster.cli();
    let ana = cluster.enroll_user("ana").await;
    let bob = cluster.enroll_user("bob").await;
    admin.ok(&["team", "put", "web", "--member", "ana", "--member", "bob"]).await;
    let submit = ["-o", "quiet", "job", "submit", "--name", "serve"];
    let job = ana.ok(&[&submit[..], &["--team", "web", "--", "sh", "-c", "echo ready; sleep 600"]].concat()).await;
    cluster.wait_state(&job, "Running").await;
    let file = cluster.dir().join("ci.toml").display().to_string();
    fs::write(&file, "name = 'ci'\n[jobs.test]\nrun = 'false'\n").unwrap();
    ana.run(&["pipeline", "run", "-f", &file, "--team", "web"]).await.expect(1);
    ana.ok(&["schedule", "put", "nightly", "-f", &file, "--team", "web", "--cron=0 0 29 2 *"]).await;

    let got = bob.run(&["job", "get", "serve"]).await.expect(0);
    assert!(got.stderr.contains(r#""serve" means the job of ana"#), "{}", got.stderr);
    let own = bob.ok(&[&submit[..], &["--hold", "--", "true"]].concat()).await;
    let got = ana.run(&["-o", "quiet", "job", "get", "serve"]).await.expect(0);
    assert!(!got.text().contains(&own) && got.stderr.contains("bob has a newer one"), "{}", got.stderr);

    // What a member runs again is still the owner's.
    bob.ok(&["pipeline", "retry", "ci", "--detach"]).await;
    bob.ok(&["schedule", "run", "nightly"]).await;
    let pipelines = admin.json(&["pipeline", "list"]).await;
    let owners: Vec<_> =
        pipelines.as_array().unwrap().iter().map(|it| format!("{} {}", it["created_by_name"], it["team"])).collect();
    assert_eq!(owners, [r#""ana" "web""#; 3]);

    // But `last` means what the caller has started.
    assert_eq!(bob.json(&["pipeline", "get", "last"]).await["id"], pipelines[0]["id"]);
    assert_eq!(ana.json(&["pipeline", "get", "last"]).await["id"], pipelines[2]["id"]);
    assert_ne!(bob.ok(&["-o", "quiet", "job", "get", "last"]).await, own);

    let mut following = bob.spawn("follow", &["job", "logs", "-f", &job]);
    wait::until("bob reads the log", SETTLE_TIMEOUT, || async {
        following.stdout_text().contains("ready").then_some(())
    })
    .await;
    admin.ok(&["team", "put", "web", "--member", "ana"]).await;
    assert!(!following.exit(SETTLE_TIMEOUT).await.success());
    assert!(following.stderr_text().contains("is private to ana and team web"), "{}", following.stderr_text());
    assert_refused(&bob, &["job", "cancel", &job], "belongs to ana").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_removed_member_gets_no_further_input_into_a_job_of_the_team() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let (admin, bob) = (cluster.cli(), cluster.enroll_user("bob").await);
    admin.ok(&["team", "put", "web", "--member", "bob"]).await;
    let job = bob.ok(&["-o", "quiet", "job", "submit", "--team", "web", "--", "sleep", "600"]).await;
    cluster.wait_state(&job, "Running").await;
    let mut shell = piped(bob.command(&["job", "exec", "-i", &job, "--", "cat"]));
    let (mut input, mut lines) = (shell.stdin.take().unwrap(), BufReader::new(shell.stdout.take().unwrap()).lines());
    let mut echo = async || {
        input.write_all(b"line\n").await.unwrap();
        timeout(SETTLE_TIMEOUT, lines.next_line()).await.unwrap().unwrap()
    };
    assert_eq!(echo().await.as_deref(), Some("line"));
    cluster.enroll_user("ana").await;
    admin.ok(&["team", "put", "web", "--member", "ana"]).await;
    assert_eq!(echo().await, None);
}

#[tokio::test]
async fn a_digest_grants_nothing_but_the_same_bytes_do() {
    let cluster = Cluster::one().await;
    let (ana, bob) = (cluster.enroll_user("ana").await, cluster.enroll_user("bob").await);
    // Small bundles take another way than large ones.
    for size in [100, 200_000] {
        fs::write(cluster.dir().join("data"), (0..size).map(|_| rand::random()).collect::<Vec<u8>>()).unwrap();
        let send = ["-o", "quiet", "job", "submit", "--input-file", "data", "--", "true"];
        let bundle = first_bundle(&client(&cluster, "ana"), &ana.ok(&send).await, true).await;

        let claim = UploadRequest { bundle: Some(bundle.clone()), ..UploadRequest::default() };
        let wrong = UploadRequest { data: vec![0; bundle.size.try_into().unwrap()].into(), ..UploadRequest::default() };
        let mut files = FileServiceClient::new(client(&cluster, "bob").channel());
        let mut answers = files.upload(tokio_stream::iter([claim, wrong])).await.unwrap().into_inner();
        assert_eq!(answers.message().await.unwrap().unwrap().kind, Some(Kind::Offset(0)));
        assert!(answers.message().await.unwrap_err().message().starts_with("bundle.digest"));
        let file = cluster.dir().join("steal.toml").display().to_string();
        fs::write(&file, format!("run = 'cat data'\nbundles = ['{}']\n", bundle.digest)).unwrap();
        for command in [&["job", "submit"][..], &["schedule", "put", "steal", "--cron=0 0 29 2 *"]] {
            let refused = bob.run(&[command, &["-f", &file]].concat()).await;
            assert!(refused.stderr.contains("a bundle that you have uploaded"), "{}", refused.stderr);
        }

        let own = bob.ok(&send).await;
        assert_eq!(first_bundle(&client(&cluster, "bob"), &own, true).await, bundle);
        bob.ok(&["job", "download", &own, "--inputs", "--to", "out"]).await;
    }
}

#[tokio::test]
async fn a_second_laptop_is_the_same_user_until_its_key_is_replaced() {
    let cluster = Cluster::one().await;
    let (admin, first) = (cluster.cli(), cluster.enroll_user("ana").await);
    let job = first.ok(&["-o", "quiet", "job", "submit", "--", "true"]).await;
    let laptop = async |name: &str, flags: &[&str]| {
        let token = admin.ok(&[&["-o", "quiet", "token", "create", "--for", "ana"], flags].concat()).await;
        let user = cluster.cli().with_identity(cluster.dir().join(name));
        user.ok(&["enroll", &cluster.nodes[0].address.to_string(), "--token", &token]).await;
        user
    };
    let second = laptop("second", &[]).await;
    second.ok(&["renew"]).await;
    for user in [&first, &second] {
        user.ok(&["job", "logs", &job]).await;
    }
    laptop("third", &["--replace"]).await.ok(&["job", "logs", &job]).await;
    for user in [&first, &second] {
        assert_refused(user, &["job", "list"], "another one has replaced it").await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_captured_environment_reaches_the_job_and_no_other_user() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &["--cpus", "1"]).await;
    let admin = cluster.cli();
    let ana = cluster.enroll_user("ana").await.env(&[("API_TOKEN".into(), "token-of-ana".into())]);
    ana.ok(&["sbatch", "--export=ALL,RATE=given", "-J", "fit", "--array=1-2%1", "-o/dev/null", "--wrap", "sleep 600"])
        .await;
    let array = ana.ok(&["-o", "quiet", "job", "list"]).await;
    let task = format!("{array}[1]");
    cluster.wait_state(&task, "Running").await;
    assert_eq!(ana.ok(&["job", "exec", &task, "--", "printenv", "API_TOKEN"]).await, "token-of-ana");
    assert_refused(&admin, &["job", "exec", &task, "--", "true"], "its owner's environment").await;

    let check = async |job: &str| {
        assert_eq!(ana.json(&["job", "get", job]).await["spec"]["env"]["API_TOKEN"], "token-of-ana");
        let shown = admin.json(&["job", "get", job]).await;
        assert_eq!(shown["spec"]["env"]["RATE"], "given");
        assert!(shown.to_string().contains("API_TOKEN") && !shown.to_string().contains("token-of-ana"), "{job}");
    };
    for job in [&array, &task, &format!("{array}[2]")] {
        check(job).await;
    }
    admin.ok(&["job", "cancel", &array]).await;
    let ended = admin.run(&["-o", "json", "job", "wait", &array]).await.text();
    assert!(ended.contains(&array) && !ended.contains("token-of-ana"));
    check(&admin.ok(&["-o", "quiet", "job", "retry", &array]).await).await;
}

#[tokio::test]
async fn a_dry_run_gets_the_answer_of_the_leader_through_every_node() {
    let mut cluster = Cluster::start(3).await;
    prevent_isolation(&cluster);
    cluster.agent(&[0], &[]).await;
    cluster.enroll_user("ana").await;

    for node in 0..3 {
        let ana = cluster.cli_at(node).with_identity(cluster.dir().join("ana"));
        let answer = wait::until("the leader answers", SETTLE_TIMEOUT, || async {
            let output = ana.ok(&["-o", "json", "job", "submit", "--dry-run", "--", "true"]).await;
            let answer: serde_json::Value = serde_json::from_str(&output).unwrap();
            (answer["heard"] == true).then_some(answer)
        })
        .await;
        assert_eq!(answer["blocker"], "barred", "the worker does not isolate jobs: {answer}");
    }
}
