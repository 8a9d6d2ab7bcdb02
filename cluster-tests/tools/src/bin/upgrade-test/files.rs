//! Files that are large enough for parts, between the command lines and the agents of both versions.

use std::{fs, path::Path};

use cluster_tests::Cluster;

const FILE_BYTES: usize = 9 << 20;

/// Each command line sends a file to each of the agents that the `constraints` choose. The other one downloads it.
pub async fn round_trips(cluster: &Cluster, released: &Path, constraints: [String; 2]) {
    let clis = [cluster.cli(), cluster.cli().of(released)];
    for (sender, constraint) in [0, 1].into_iter().flat_map(|sender| constraints.iter().map(move |it| (sender, it))) {
        let mut content = vec![0; FILE_BYTES];
        content[FILE_BYTES - 32..].copy_from_slice(&rand::random::<[u8; 32]>());
        let path = cluster.dir().join("large");
        fs::write(&path, &content).expect("the disk has space");

        let run = ["job", "run", "--name", "large", "--input-file", "large", "--output-file", "large"];
        clis[sender].ok(&[&run[..], &["--constraint", constraint, "--", "true"]].concat()).await;
        clis[1 - sender].ok(&["job", "download", "large", "--to", "back"]).await;

        let back = cluster.dir().join("back/large");
        let modified = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).expect("it exists");
        assert!(fs::read(&back).expect("it was downloaded") == content, "sender {sender}, {constraint}");
        assert_eq!(modified(&back), modified(&path), "sender {sender}, {constraint}");
    }
}
