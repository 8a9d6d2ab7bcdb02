//! How findings reach operators.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use cluster_tests::{Cluster, clock::Clock, wait};
use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The nodes whose clocks are wrong, by a list of findings.
fn wrong_clocks(findings: &[Value]) -> Vec<&str> {
    findings.iter().filter(|found| found["code"] == "clock").filter_map(|found| found["about"].as_str()).collect()
}

#[tokio::test]
async fn a_late_clock_is_named_everywhere_until_it_is_set() {
    let dir = tempfile::tempdir().unwrap();
    let [config, alert, told] = ["node.toml", "alert", "told"].map(|name| dir.path().join(name));
    fs::write(&alert, format!("#!/bin/sh\ncat >> {}\n", told.display())).unwrap();
    fs::set_permissions(&alert, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(&config, format!("[alerts]\ncommand = {alert:?}\n")).unwrap();
    let clock = Clock::new(dir.path(), "late");
    let cluster = Cluster::start_with([Vec::new(), Vec::new(), clock.env()], |node, env| {
        node.env.extend(env);
        node.env.push(("HODEI_CONFIG".into(), config.display().to_string()));
    })
    .await;
    let late = format!("node/{}", cluster.id_of(2).await);
    clock.set_ahead(-1);

    let alerts = || -> Vec<Value> {
        fs::read_to_string(&told).unwrap_or_default().lines().flat_map(serde_json::from_str).collect()
    };
    wait::until_true("the command for alerts is run", WAIT_TIMEOUT, async || !wrong_clocks(&alerts()).is_empty()).await;
    assert_eq!(wrong_clocks(&alerts())[0], late);
    let findings = async |node| cluster.wait_status(node).await["findings"].as_array().cloned().unwrap_or_default();
    for node in 0..3 {
        assert_eq!(wrong_clocks(&findings(node).await), [&late], "at node {node}");
    }
    let said = cluster.cli().run(&["doctor"]).await.expect(1).text();
    assert!(said.contains("behind") && said.contains("timedatectl set-ntp true"), "{said}");

    clock.set_ahead(0);
    wait::until_true("the finding ends", WAIT_TIMEOUT, async || wrong_clocks(&findings(0).await).is_empty()).await;
}
