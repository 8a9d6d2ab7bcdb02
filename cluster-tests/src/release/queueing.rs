//! Gives a cluster arrays, a pipeline file, a template, schedules and limits.

use std::fs;

use crate::Cluster;

/// `publish` stays pending: no worker has its label.
const PIPELINE: &str = r#"
name = "release"
params.channel = {type = "string", default = "beta"}

[jobs.build]
run = 'echo version=7 >> "$HODEI_VALUES"'

[jobs.lint]
allow_failure = true
run = 'false'

[jobs.test]
depends_on = ["build", "lint"]
if = "${build.version} == 7"
matrix.arch = ["a", "b"]
run = 'true'

[jobs.publish]
depends_on = ["test"]
constraints = [{attribute = "label.zone", operator = "=", value = "none"}]
env.VERSION = "${build.version}-${params.channel}"
run = 'true'

[jobs.report]
depends_on = ["publish"]
if = "always"
run = 'true'
"#;

/// Adds limits, an array, a template with one run, and two schedules. No job changes its state after this returns.
pub(super) async fn add(cluster: &Cluster) {
    let cli = cluster.cli();
    let write = |name: &str, text: &str| {
        let path = cluster.dir().join(name);
        fs::write(&path, text).expect("the cluster's directory is writable");
        path.display().to_string()
    };
    cli.ok(&["limit", "put", "licences", "--running", "3"]).await;
    cli.ok(&["limit", "put", "queue:ci", "--weight", "2"]).await;

    // An array of three tasks, of which the second fails.
    let entries = write("entries", "one\ntwo\nthree\n");
    let options = ["--name", "sweep", "--entries", &entries, "--limit", "licences", "--queue", "ci"];
    let sweep = cluster.submit(&options, &["sh", "-c", "[ $HODEI_ENTRY != two ]"]).await;
    cluster.wait_state(&sweep, "Failed").await;

    cli.ok(&["template", "put", "release", "-f", &write("release.toml", PIPELINE)]).await;
    cli.ok(&["pipeline", "submit", "--template", "release"]).await;
    for job in ["test/a", "test/b"] {
        cluster.wait_state(job, "Succeeded").await;
    }

    // These schedules fire only on 29 February, so they start no job during a test.
    let job = write("leap.toml", "name = \"leap\"\nrun = \"true\"\n");
    cli.ok(&["schedule", "put", "leap", "-f", &job, "--cron", "0 0 29 2 *"]).await;
    cli.ok(&["schedule", "run", "leap"]).await;
    cluster.wait_state("leap", "Succeeded").await;
    cli.ok(&["schedule", "put", "paused", "--template", "release", "--cron", "0 0 29 2 *"]).await;
    cli.ok(&["schedule", "pause", "paused"]).await;
}
