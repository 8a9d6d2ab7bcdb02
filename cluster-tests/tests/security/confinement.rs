//! A plain user's job never runs where it could take another's rights, and no setting is needed for that.

use std::{fs, os::unix::fs::PermissionsExt as _, process::Stdio};

use cluster_tests::{Cli, Cluster};
use hodei_state::access::CONFINEMENT_LEVEL;
use serde_json::Value;
use uuid::Uuid;

use super::rights::assert_refused;
use crate::operations::upgrade::set_level;

/// Keeps later agents from isolating jobs, even as root: another user could replace their files.
pub fn prevent_isolation(cluster: &Cluster) {
    fs::set_permissions(cluster.dir(), fs::Permissions::from_mode(0o731)).unwrap();
}

async fn start_team_agent(cluster: &mut Cluster, flags: &[&str]) {
    let token = cluster.cli().ok(&["-o", "quiet", "token", "create", "--role", "agent", "--team", "lab"]).await;
    let agent = cluster.prepare_agent(&Uuid::now_v7().to_string(), &[0], &[&["--token", &token], flags].concat());
    cluster.start_agent(agent).await;
}

/// Enrolls a user in the team `lab`. Also returns whether both commands have said that the user has no worker.
async fn invite(cluster: &Cluster, name: &str, flags: &[&str]) -> (Cli, bool) {
    let create = ["-o", "quiet", "token", "create", "--role", "user", "--name", name, "--team", "lab"];
    let created = cluster.cli().run(&[&create, flags].concat()).await.expect(0);
    let user = cluster.cli().with_identity(cluster.dir().join(name));
    let enrolled = user.run(&["enroll", &cluster.addresses()[0], "--token", &created.text()]).await.expect(0);

    let [first, second] = [created, enrolled].map(|output| output.stderr.contains("no worker can run the jobs of"));
    assert_eq!(first, second);
    (user, first)
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_root_agent_isolates_users_but_not_administrators() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let admin = cluster.cli();
    admin.ok(&["team", "put", "lab", "--no-members"]).await;
    let (ana, is_warned) = invite(&cluster, "ana", &[]).await;
    let (bob, _) = invite(&cluster, "bob", &["--account", "daemon"]).await;
    let (eve, _) = invite(&cluster, "eve", &["--account", "root"]).await;
    assert!(!is_warned);

    let whoami = ["job", "run", "--", "id", "-un"];
    for (user, expected) in [(&admin, "root"), (&ana, "hodei-ana"), (&bob, "daemon")] {
        assert_eq!(user.ok(&whoami).await, expected);
    }
    let declined = eve.run(&whoami).await.expect(126);
    assert!(declined.stderr.contains("identity/key.pem, which its Unix user root can read"), "{}", declined.stderr);

    let job = ana.ok(&["-o", "quiet", "job", "submit", "--hold", "--", "true"]).await;
    assert_refused(&bob, &["job", "cancel", &job], "belongs to ana").await;

    // A generated account cannot enter a home, and the error names the remedy.
    let closed = ana.run(&["job", "run", "--working-directory", "/root", "--", "true"]).await.expect(126);
    assert!(closed.stderr.contains("--account"), "{}", closed.stderr);

    // An administrator runs a user's template only in a version that the administrator names.
    ana.run_with_input(&["template", "put", "ci", "-f", "-"], Some("name = 'ci'\njobs.a.run = 'true'")).await.expect(0);
    let unpinned = admin.run(&["pipeline", "submit", "--template", "ci"]).await.expect(77);
    assert!(unpinned.stderr.contains("ci@1"), "{}", unpinned.stderr);
    admin.ok(&["pipeline", "submit", "--template", "ci@1"]).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_agent_that_cannot_isolate_serves_its_team_unless_it_can_read_keys() {
    let mut cluster = Cluster::one().await;
    prevent_isolation(&cluster);
    cluster.cli().ok(&["team", "put", "lab", "--no-members"]).await;
    let whoami = ["job", "run", "--team", "lab", "--", "id", "-un"];

    // This agent has the node's account, and finds its data directory in no default place.
    fs::remove_dir_all(cluster.dir().join("home/.config/hodei")).unwrap();
    start_team_agent(&mut cluster, &[]).await;
    let (ana, is_warned) = invite(&cluster, "ana", &[]).await;
    assert!(is_warned);
    let declined = ana.run(&whoami).await.expect(126);
    assert!(declined.stderr.contains("pki/ca.key"), "{}", declined.stderr);
    assert_eq!(cluster.cli().ok(&whoami).await, "root");

    start_team_agent(&mut cluster, &["--job-user", "nobody"]).await;
    let (bob, is_warned) = invite(&cluster, "bob", &[]).await;
    assert!(!is_warned);
    assert_eq!(bob.ok(&whoami).await, "nobody");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_shared_cluster_becomes_private_by_itself_only_if_no_user_loses_anything() {
    let mut cluster = Cluster::empty();
    cluster.prepare();
    assert!(cluster.nodes[0].command(&["init", "--prepare-only"]).stderr(Stdio::null()).status().unwrap().success());
    set_level(&cluster.nodes[0].data, CONFINEMENT_LEVEL - 1);
    cluster.nodes[0].start(&["init"]).await;
    cluster.agent(&[0], &[]).await;
    prevent_isolation(&cluster);
    let unisolating = cluster.agent(&[0], &["--label", "kind=old"]).await;
    let admin = cluster.cli();
    let upgrade = async || admin.json(&["cluster", "status"]).await["upgrade"].take();
    assert!(upgrade().await["due_in_ms"].is_u64(), "administrators lose no worker");

    // Until finalization, users work as before.
    let ana = cluster.enroll_user("ana").await;
    assert_eq!(ana.ok(&["job", "run", "--constraint", "label.kind=old", "--", "id", "-un"]).await, "root");
    let worker = cluster.agents[unisolating].worker.clone();
    assert_eq!(upgrade().await["due_in_ms"], Value::Null);
    for command in [&["cluster", "status"][..], &["doctor"]] {
        let output = admin.run(command).await.text();
        assert!(output.contains(&worker), "{output}");
    }

    admin.ok(&["worker", "remove", &worker]).await;
    assert!(upgrade().await["due_in_ms"].is_u64());

    ana.ok(&["job", "run", "--here", "--", "true"]).await;
    assert!(upgrade().await["losses"].to_string().contains("the files of these users: ana"));
    admin.ok(&["user", "set", "ana", "--account", "daemon"]).await;
    assert!(upgrade().await["due_in_ms"].is_u64());

    // A new secret is for the administrators even now.
    admin.run_with_input(&["secret", "put", "db"], Some("value")).await.expect(0);
    assert_refused(&ana, &["job", "submit", "--secret", "db", "--", "true"], "may not use the secret").await;
    admin.ok(&["job", "run", "--secret", "db", "--", "true"]).await;

    let held = ana.ok(&["-o", "quiet", "job", "submit", "--hold", "--", "id", "-un"]).await;
    admin.ok(&["cluster", "upgrade", "finalize"]).await;
    assert_eq!(admin.json(&["cluster", "status"]).await["rights"], "private");
    ana.ok(&["job", "release", &held]).await;
    assert_eq!(ana.ok(&["job", "logs", "-f", &held]).await, "daemon");
}
