//! Large files travel in parts, and only where they have changed.

use std::{
    fs::{self, File},
    io::Cursor,
    path::Path,
    process::Command,
};

use cluster_tests::{
    Cluster, Node,
    cluster::SETTLE_TIMEOUT,
    disk::{self, Disk},
    wait,
};
use hodei_bundle::{Index, UnpackOptions};
use hodei_proto::v1::{
    BundleRange, FileSelector, JobSelector, ListBundlesRequest, ReadBundlesRequest, file_selector::Of,
    file_service_client::FileServiceClient,
};

use super::files::{assert_content, mortal_cluster, write_random};

const MIB: usize = 1 << 20;

/// The bytes of the large bundles and parts on all nodes.
fn stored_bytes(cluster: &Cluster) -> usize {
    let files = cluster.nodes.iter().flat_map(|node| fs::read_dir(node.data.join("logs/bundles")).unwrap());
    let sizes = files.filter_map(|file| file.ok()?.metadata().ok()).filter(fs::Metadata::is_file);
    sizes.map(|file| file.len() as usize).sum()
}

/// One node with these settings.
async fn configured(dir: &Path, settings: &str) -> Cluster {
    let config = dir.join("node.toml").display().to_string();
    fs::write(&config, settings).unwrap();
    Cluster::start_with(0..1, |node: &mut Node, _| node.env.push(("HODEI_CONFIG".to_owned(), config.clone()))).await
}

async fn wait_for_checkpoint(cluster: &Cluster, job: &str) {
    wait::until_true("a checkpoint is saved", 2 * SETTLE_TIMEOUT, || async {
        cluster.job(job).await["checkpoints"].as_array().is_some_and(|saved| !saved.is_empty())
    })
    .await;
}

/// Creates the directory `project` with a script and 13 MiB of data, and returns the data.
fn project(dir: &Path) -> Vec<u8> {
    fs::create_dir(dir.join("project")).unwrap();
    fs::write(dir.join("project/run"), "echo one").unwrap();
    write_random(&dir.join("project/data"), 13 * MIB, 1)
}

#[tokio::test]
async fn an_edit_and_unchanged_outputs_add_nothing_large_and_outlive_the_first_job() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let data = project(cluster.dir());
    let run = async |name: &str| {
        let run = ["job", "run", "--name", name, "--send", "project", "--output-file", "data", "--", "sh", "run"];
        cluster.cli().run(&run).await.expect(0)
    };

    let first = run("one").await;
    assert!(first.stderr.contains("hodei: 13.00 MiB were new"), "{}", first.stderr);
    let stored = stored_bytes(&cluster);
    assert!((26 * MIB..27 * MIB).contains(&stored), "two copies of the input, which the output shares: {stored}");

    fs::write(cluster.dir().join("project/run"), "echo and two").unwrap();
    let second = run("two").await;
    assert_eq!(second.text(), "and two");
    assert!(second.stderr.contains(" B were new"), "{}", second.stderr);
    assert_eq!(stored_bytes(&cluster), stored);

    cluster.cli().ok(&["job", "remove", "one"]).await;
    cluster.nodes[0].kill();
    cluster.cli().ok(&["job", "download", "two", "--to", "out"]).await;
    assert_content(&cluster.dir().join("out/data"), &data);
}

#[tokio::test]
async fn a_program_that_knows_no_parts_gets_format_1_with_the_times() {
    let cluster = Cluster::one().await;
    let data = project(cluster.dir());
    let job = cluster.submit(&["--send", "project"], &["true"]).await;
    let mut files = FileServiceClient::new(cluster.client(0).channel());

    let selector = FileSelector { of: Some(Of::Job(JobSelector { text: job })), inputs: true, ..Default::default() };
    let request = ListBundlesRequest { files: Some(selector), reads_parts: false };
    let placed = files.list_bundles(request).await.unwrap().into_inner().message().await.unwrap().unwrap().bundles;
    let bundle = placed[0].bundle.clone().unwrap();

    // The second range resumes within a frame.
    let range = |offset, length| BundleRange { digest: bundle.digest.clone(), offset, length, ..Default::default() };
    let request = ReadBundlesRequest { ranges: vec![range(0, 1_234_567), range(1_234_567, 0)], ..Default::default() };
    let mut chunks = files.read_bundles(request).await.unwrap().into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await.unwrap() {
        bytes.extend(chunk.data);
    }
    assert_eq!(bytes.len() as u64, bundle.size);
    assert!(!Index::read(Cursor::new(&bytes)).unwrap().has_parts());

    let out = cluster.dir().join("out");
    hodei_bundle::unpack(Cursor::new(bytes), &out, &UnpackOptions::default(), &mut |_| {}).unwrap();
    assert_content(&out.join("data"), &data);
    let modified = |dir: &Path| fs::metadata(dir.join("run")).unwrap().modified().unwrap();
    assert_eq!(modified(&out), modified(&cluster.dir().join("project")));
}

#[tokio::test]
async fn a_repeated_submission_from_a_fresh_checkout_is_the_same_job() {
    let cluster = Cluster::one().await;
    project(cluster.dir());
    let options = ["--send", "project", "--idempotency-key", "once"];
    let job = cluster.submit(&options, &["true"]).await;

    File::open(cluster.dir().join("project/data")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(cluster.submit(&options, &["true"]).await, job);
}

#[tokio::test]
async fn a_checkpoint_adds_its_changes_and_resumes_on_another_worker() {
    let mut cluster = Cluster::one().await;
    let first = cluster.agent(&[0], &[]).await;
    let source = cluster.dir().join("log");
    write_random(&source, 13 * MIB, 1);
    let script = format!(
        "if [ -e ckpt/sum ]; then cksum < ckpt/log | cmp - ckpt/sum; exit; fi
         trap 'echo more >> ckpt/log; cksum < ckpt/log > ckpt/sum; exit 1' TERM
         cp {} ckpt/log; sleep 600 & wait",
        source.display()
    );
    let job = cluster.submit(&["--checkpoint", "ckpt", "--checkpoint-every", "10s"], &["bash", "-c", &script]).await;
    wait_for_checkpoint(&cluster, &job).await;

    cluster.agent(&[0], &[]).await;
    cluster.cli().ok(&["worker", "drain", &cluster.agents[first].worker, "--requeue"]).await;
    assert_eq!(cluster.wait_state(&job, "Succeeded").await["attempt"], 2);
    let stored = stored_bytes(&cluster);
    assert!((14 * MIB..15 * MIB).contains(&stored), "only the log's last part is stored twice: {stored}");
}

#[tokio::test]
async fn outputs_and_checkpoints_travel_in_portions_if_their_worker_has_space_for_only_one_part() {
    let cluster = mortal_cluster(1).await;
    cluster.agents[0].failpoints.as_ref().unwrap().arm("tune::small-stage", 0);
    let names = ["running", "final", "output"];
    let data = [0, 1, 2].map(|n| write_random(&cluster.dir().join(names[n]), 13 * MIB, n as u64));

    let script = "cp $0/running ckpt; until [ -e $0/gate ]; do sleep 0.1; done; cp $0/final ckpt; cp $0/output .";
    let options = ["--checkpoint", "ckpt", "--checkpoint-every", "10s", "--output-file", "output"];
    let job = cluster.submit(&options, &["sh", "-c", script, cluster.dir().to_str().unwrap()]).await;
    wait_for_checkpoint(&cluster, &job).await;
    fs::write(cluster.dir().join("gate"), "").unwrap();
    cluster.wait_state(&job, "Succeeded").await;

    cluster.cli().ok(&["job", "download", &job, "--to", "out"]).await;
    cluster.cli().ok(&["job", "download", &job, "--checkpoint", "--to", "out"]).await;
    for (path, data) in ["ckpt/running", "ckpt/final", "output"].iter().zip(data) {
        assert_content(&cluster.dir().join("out").join(path), &data);
    }
    assert!(stored_bytes(&cluster) < 40 * MIB);
}

#[tokio::test]
async fn files_that_no_node_could_hold_displace_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = configured(dir.path(), "log_space = '12M'").await;
    cluster.agent(&[0], &[]).await;

    write_random(&cluster.dir().join("noise"), 20 * MIB, 1);
    let refused = cluster.cli().run(&["job", "submit", "--input-file", "noise", "--", "true"]).await;
    assert!(refused.code != 0 && refused.stderr.contains("log_space is 12 MiB"), "{refused:?}");
    assert_eq!(stored_bytes(&cluster), 0);

    // What counts is the compressed size.
    File::create(cluster.dir().join("zeros")).unwrap().set_len(20 * MIB as u64).unwrap();
    cluster.cli().ok(&["job", "run", "--input-file", "zeros", "--", "true"]).await;

    let script = "head -c 20M /dev/urandom > large; echo kept > small";
    let job = cluster.submit(&["--output-file", "large", "--output-file", "small"], &["sh", "-c", script]).await;
    cluster.wait_state(&job, "Failed").await;
    let listed = cluster.cli().run(&["job", "files", &job]).await.text();
    assert!(listed.contains("small") && !listed.contains("large"), "{listed}");
}

#[tokio::test]
async fn the_archive_has_a_tar_with_times_and_serves_a_removed_job() {
    let dir = tempfile::tempdir().unwrap();
    let archive = dir.path().join("archive");
    fs::create_dir(&archive).unwrap();
    let mut cluster = configured(dir.path(), &format!("[archive]\nto = 'file://{}'", archive.display())).await;
    cluster.agent(&[0], &[]).await;
    let data = project(cluster.dir());
    let job = cluster.submit(&["--send", "project"], &["true"]).await;
    cluster.wait_state(&job, "Succeeded").await;

    let find = format!("find {} -name '*.tar.zst.used'", archive.display());
    let marker = wait::until("the bundle is archived", SETTLE_TIMEOUT, || async {
        Some(shell(dir.path(), &find)).filter(|found| !found.is_empty())
    });
    let object = File::open(marker.await.trim().trim_end_matches(".used")).unwrap();
    fs::write(dir.path().join("tar"), zstd::decode_all(object).unwrap()).unwrap();
    shell(dir.path(), "tar -xf tar");
    assert_content(&dir.path().join("data"), &data);
    assert_eq!(shell(dir.path(), "stat -c %Y run"), shell(cluster.dir(), "stat -c %Y project/run"));

    cluster.cli().ok(&["job", "remove", &job]).await;
    fs::remove_dir_all(cluster.nodes[0].data.join("logs/bundles")).unwrap();
    cluster.cli().ok(&["job", "download", &job, "--inputs", "--to", "out"]).await;
    assert_content(&cluster.dir().join("out/data"), &data);
}

/// The output of a command that must succeed.
fn shell(dir: &Path, command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_worker_without_space_for_a_copy_still_returns_outputs_and_checkpoint() {
    disk::mount_apart();
    let mut cluster = Cluster::start(1).await;
    let disk = Disk::in_memory(cluster.dir(), "disk", 100);
    let token = cluster.token("agent").await;
    let agent = cluster.prepare_agent(&uuid::Uuid::now_v7().to_string(), &[0], &["--token", &token]);
    cluster.agents[agent].data = disk.path().join("agent");
    cluster.start_agent(agent).await;

    let source = cluster.dir().join("model");
    let data = write_random(&source, 60 * MIB, 1);
    let options = ["--checkpoint", "ckpt", "--output-file", "ckpt"];
    let job = cluster.submit(&options, &["cp", source.to_str().unwrap(), "ckpt"]).await;
    cluster.wait_state(&job, "Succeeded").await;

    cluster.cli().ok(&["job", "download", &job, "--to", "out"]).await;
    cluster.cli().ok(&["job", "download", &job, "--checkpoint", "--to", "saved"]).await;
    assert_content(&cluster.dir().join("out/ckpt/model"), &data);
    assert_content(&cluster.dir().join("saved/ckpt/model"), &data);
    drop(cluster);
}
