//! Checks that the agent does not follow the paths that a job names with its own rights.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
};

use hodei_proto::v1::{JobSpec, SecretValue};

use crate::fake::{Agent, COOPERATIVE, Cluster, Dir, Node, parent, script, shell, started, until_gone};

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_does_not_learn_what_a_closed_directory_holds() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
    let node = Node::start(&cluster);
    let _agent = Agent::start(&dir.path().join("agent"), vec![node.address.clone()]);
    let closed = dir.path().join("closed").display().to_string();
    DirBuilder::new().mode(0o700).create(&closed).unwrap();
    fs::copy("/bin/true", format!("{closed}/present")).unwrap();
    for name in ["present", "absent"] {
        let path = format!("{closed}/{name}");
        for (job, cause) in [
            (shell(&path, &[]), "not_permitted"),
            (JobSpec { working_directory: path.clone(), ..shell("true", &[]) }, "not_permitted"),
            (JobSpec { env: [("PATH".into(), closed.clone())].into(), ..shell(name, &[]) }, "not_found"),
        ] {
            let key = cluster.run(JobSpec { user: "nobody".into(), ..job }).await;
            let reason = cluster.result(key).await.reason.unwrap();
            assert!(reason.cause == cause && reason.message.contains(name), "{reason:?}");
        }
    }
}

#[tokio::test]
async fn a_job_cannot_choose_the_file_that_its_watchdog_checks_for_secrets() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let agent = Agent::start(dir.path(), vec![node.address.clone()]);
    let gate = dir.path().join("gate");
    let mut job = script(&format!("until [ -e {} ]; do sleep 0.01; done; echo v=$S >.hodei-values", gate.display()));
    job.env.insert("HODEI_VALUES".into(), gate.display().to_string());
    let secret = SecretValue { name: "s".into(), env: "S".into(), value: "xylophone".into() };
    let key = cluster.run_with(job, vec![secret]).await;
    let watchdog = parent(started(&cluster, key).await);
    drop(agent);
    fs::write(gate, "").unwrap();
    until_gone(watchdog).await;
    let _agent = Agent::start(dir.path(), vec![node.address.clone()]);
    assert!(cluster.result(key).await.values.is_empty());
}
