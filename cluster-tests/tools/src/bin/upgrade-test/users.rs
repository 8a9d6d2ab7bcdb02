//! The jobs of two plain users, which the upgrade must not strand when it makes the rights private.

use std::fs;

use cluster_tests::{Cli, Cluster};

/// A user with a job that runs until [`finish`], and one that waits for it.
pub struct User {
    cli: Cli,
    running: String,
    waiting: String,
}

pub async fn begin(cluster: &Cluster) -> Vec<User> {
    let script = format!("until test -e {}/finalized; do sleep 0.2; done", cluster.dir().display());
    let mut users = Vec::new();
    for name in ["ana", "bob"] {
        let cli = cluster.cli().with_identity(cluster.dir().join(name));
        cli.ok(&["enroll", &cluster.addresses()[0], "--token", &cluster.token("user").await]).await;

        let running = cli.ok(&["-o", "quiet", "job", "submit", "--", "sh", "-c", &script]).await;
        let waiting = cli.ok(&["-o", "quiet", "job", "submit", "--depends-on", &running, "--", "id", "-un"]).await;
        cluster.wait_state(&running, "Running").await;
        users.push(User { cli, running, waiting });
    }
    users
}

/// After finalization, the running jobs end in their first attempt, and the waiting ones run isolated.
pub async fn finish(cluster: &Cluster, users: &[User]) {
    fs::write(cluster.dir().join("finalized"), "").expect("the cluster's directory is writable");

    for (user, other) in users.iter().zip(users.iter().rev()) {
        let ended = cluster.wait_state(&user.running, "Succeeded").await;
        assert_eq!(ended["attempts"].as_array().map(Vec::len), Some(1), "{ended}");

        let account = user.cli.ok(&["job", "logs", "-f", &user.waiting]).await;
        assert!(account.starts_with("hodei-"), "the job ran as {account}");
        other.cli.run(&["job", "logs", &user.waiting]).await.expect(77);
    }
}
