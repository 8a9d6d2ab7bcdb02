//! Logs and files come back from the archive when the cluster has them no more.

use std::{
    fs::{self, File},
    path::Path,
};

use cluster_tests::{Cluster, Node, cli::Cli, cluster::SETTLE_TIMEOUT, wait};
use serde_json::Value;

use crate::security::rights::assert_refused;

/// What `zstd -dc | jq` reads from all finished records below a directory.
pub fn lines(path: &Path) -> Vec<Value> {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().flat_map(|entry| lines(&entry.unwrap().path())).collect();
    }
    if !path.to_string_lossy().ends_with(".jsonl.zst") {
        return Vec::new();
    }
    let text = String::from_utf8(zstd::decode_all(File::open(path).unwrap()).unwrap()).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// A restore stands for retention, which looks once a minute: the restored cluster knows the first job without its log and
/// files, and nothing of the later ones.
#[tokio::test]
async fn logs_and_files_outlive_their_jobs_and_all_disks() {
    let dir = tempfile::tempdir().unwrap();
    let [archive, backups, key, config] =
        ["archive", "backups", "key", "node.toml"].map(|name| dir.path().join(name).display().to_string());
    [&archive, &backups].iter().for_each(|store| fs::create_dir(store).unwrap());
    let recipient = Cli::nobody(dir.path()).ok(&["backup", "keygen", &key]).await;
    let text = format!(
        "[archive]\nto = \"file://{archive}\"\n[backup]\nto = \"file://{backups}\"\nrecipients = [\"{recipient}\"]\n"
    );
    fs::write(&config, text).unwrap();
    assert_eq!(Cli::nobody(dir.path()).ok(&["store", "check", "--config", &config]).await.lines().count(), 2);
    let configure = |node: &mut Node, _| node.env.push(("HODEI_CONFIG".to_owned(), config.clone()));
    let mut cluster = Cluster::start_with(0..1, configure).await;
    cluster.keep_admin(&dir.path().join("admin"));
    cluster.agent(&[0], &[]).await;

    fs::write(cluster.dir().join("sent"), "there").unwrap();
    let flags = ["--input-file", "sent", "--output-file", "copy"];
    let known = cluster.submit(&flags, &["sh", "-c", "cp sent copy; echo known"]).await;
    cluster.wait_state(&known, "Succeeded").await;
    let held = cluster.submit(&["--hold", "--output-file", "late"], &["sh", "-c", "echo late | tee late"]).await;
    let backup = cluster.cli().ok(&["backup", "now", "--output", "quiet"]).await;
    cluster.cli().ok(&["job", "release", &held]).await;
    let job = cluster.submit(&flags, &["sh", "-c", r"echo back > copy; printf 'one\n\377two'; exit 3"]).await;
    fs::write(cluster.dir().join("job.toml"), "env.API_TOKEN = 'personal'\ncaptured_env = ['API_TOKEN']").unwrap();
    let flags = ["-f", "job.toml", "--array", "1-3", "--output-file", "n"];
    let array = cluster.submit(&flags, &["sh", "-c", "echo task $HODEI_TASK_ID | tee n"]).await;
    let archived = wait::until("all seven jobs are archived", SETTLE_TIMEOUT, || async {
        Some(lines(Path::new(&archive)))
            .filter(|lines| lines.iter().filter(|line| line["job"].is_object()).count() == 7)
    });
    let archived = archived.await;
    let text = serde_json::to_string(&archived).unwrap();
    assert!(text.contains("API_TOKEN") && !text.contains("personal"), "{text}");
    let of_job = &archived[archived.iter().position(|line| line["job"]["id"] == job.as_str()).unwrap()..];
    assert_eq!((&of_job[0]["job"]["exit_code"], &of_job[1]["line"]), (&3.into(), &"one".into()));
    assert!(of_job[3]["end"]["complete"] == true && of_job[3]["end"]["checksum"].is_u64(), "{}", of_job[3]);

    cluster.agents[0].stop().await;
    cluster.nodes[0].kill();
    fs::remove_dir_all(&cluster.nodes[0].data).unwrap();
    let restore = ["restore", &backup, "--key", &key, "--force", "--accept-data-loss"];
    let restored = cluster.nodes[0].command(&restore).output().unwrap();
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    cluster.nodes[0].restart().await;
    cluster.wait_healthy(1).await;

    // Private rights hold in the archive, too. The reader is a plain user who has taken over the jobs.
    let (admin, cli) = (cluster.cli(), cluster.enroll_user("ana").await);
    for id in [&known, &job, &array] {
        assert_refused(&cli, &["job", "logs", id], "is private to").await;
        assert_refused(&cli, &["job", "download", id, "--to", "out"], "is private to").await;
        assert!(!cli.ok(&["job", "get", id, "--output", "json"]).await.contains("echo"));
    }
    let owner = admin.json(&["job", "get", &job]).await;
    admin.ok(&["user", "transfer", owner["submitted_by"].as_str().unwrap(), "ana"]).await;
    assert_eq!(cli.ok(&["job", "list", "--output", "quiet"]).await, format!("{held}\n{known}"));
    assert_eq!(cli.json(&["job", "get", &held]).await["state"], "Pending");
    assert_eq!(cli.ok(&["job", "logs", &held]).await, "late");
    cli.ok(&["job", "cancel", &held]).await;
    assert_eq!(cli.json(&["job", "get", &held]).await["state"], "Succeeded");
    assert_eq!(cli.ok(&["job", "logs", &known]).await, "known");
    assert_eq!(cli.run(&["job", "logs", "-f", &job]).await.expect(3).stdout, b"one\n\xfftwo");
    assert_eq!(cli.ok(&["job", "logs", &array, "--task", "2"]).await, "task 2");
    assert_eq!(cli.ok(&["job", "tasks", &array, "--output", "quiet"]).await, "1\n2\n3");
    let all = cli.ok(&["job", "logs", &array, "--grep", "task [13]"]).await;
    assert_eq!(all.lines().map(|line| line.rsplit("task ").next().unwrap()).collect::<Vec<_>>(), ["1", "3"]);
    assert_eq!(cli.ok(&["job", "files", &array, "--output", "quiet"]).await, "1/n\n2/n\n3/n");
    for (id, flags, file, content) in [
        (&known, &[][..], "copy", "there"),
        (&held, &[], "late", "late\n"),
        (&job, &[], "copy", "back\n"),
        (&job, &["--inputs"], "sent", "there"),
        (&array, &[], "3/n", "task 3\n"),
    ] {
        cli.ok(&[&["job", "download", id, "--to", "out"], flags].concat()).await;
        assert_eq!(fs::read_to_string(cluster.dir().join("out").join(file)).unwrap(), content);
    }

    // The successor reads the jobs, but does not own them.
    assert_refused(&cli, &["job", "remove", "--from-archive", &job], "belongs to").await;
    assert!(admin.run(&["job", "remove", &job]).await.expect(1).stderr.contains("only the archive has"));
    assert!(
        admin.run(&["job", "remove", "--from-archive", &format!("{array}[1]")]).await.stderr.contains("whole array")
    );
    let removed = admin.run(&["job", "remove", "--from-archive", &known, &held, &job, &array]).await.expect(0);
    assert!(removed.stderr.contains("files stay in the archive"), "{}", removed.stderr);
    assert_eq!(lines(Path::new(&archive)), Vec::<Value>::new());
    admin.run(&["job", "logs", &known]).await.expect(1);
}

#[tokio::test]
async fn a_removal_says_what_the_archive_keeps_and_waits_for_no_array() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    let config = dir.path().join("node.toml").display().to_string();
    fs::create_dir(&archive).unwrap();
    fs::write(&config, format!("[archive]\nto = \"file://{}\"\n", archive.display())).unwrap();
    let configure = |node: &mut Node, _| node.env.push(("HODEI_CONFIG".to_owned(), config.clone()));
    let mut cluster = Cluster::start_with(0..3, configure).await;
    cluster.agent(&[0], &["--capacity", "3"]).await;
    let is_archiving = || async { fs::read_dir(&archive).unwrap().next().is_some() };
    wait::until_true("the archive is in use", SETTLE_TIMEOUT, is_archiving).await;

    // Its ended tasks wait for more to share their pack.
    cluster.submit(&["--array", "1-10000", "--max-parallel", "1"], &["sleep", "0.2"]).await;
    let run_and_remove = async |node: usize, flags: &[&str]| {
        let job = cluster.submit(&[], &["sh", "-c", "sleep 1; echo password"]).await;
        cluster.wait_state(&job, "Succeeded").await;
        cluster.cli_at(node).run(&[&["job", "remove", &job], flags].concat()).await.expect(0).stderr
    };
    let has_password = || lines(&archive).iter().any(|line| line["line"] == "password");

    // At least one of these nodes does not lead.
    for node in [0, 1] {
        let note = run_and_remove(node, &[]).await;
        assert!(note.contains("the archive keeps its copy") && has_password(), "{note}");

        let advice: Vec<_> = note.split('`').nth(1).unwrap().split(' ').skip(1).collect();
        cluster.cli().ok(&advice).await;
        run_and_remove(node, &["--from-archive"]).await;
        assert!(!has_password());
    }

    fs::rename(&archive, dir.path().join("unmounted")).unwrap();
    let note = run_and_remove(0, &[]).await;
    assert!(note.contains("removed before it was archived"), "{note}");
}
