//! Builds images from the static busybox of this machine.

use std::{
    fs,
    os::unix::fs::symlink,
    process::{Command, Stdio},
};

use crate::Engine;

/// The commands of busybox that images contain.
const COMMANDS: [&str; 14] =
    ["cat", "chown", "env", "head", "id", "ls", "mkdir", "ps", "sh", "sleep", "stat", "su", "touch", "true"];

impl Engine {
    /// Makes an image from busybox. `changes` are lines of a Dockerfile, such as `USER 1000` or `ENV A=b`.
    ///
    /// # Panics
    /// If busybox is missing or the engine refuses.
    pub fn import(&self, image: &str, changes: &[&str]) {
        let root = self.dir().join("image");
        if !root.exists() {
            let made = fs::create_dir_all(root.join("bin"))
                .and_then(|()| fs::create_dir_all(root.join("etc")))
                .and_then(|()| {
                    fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\nuser:x:1000:1000::/:/bin/sh\n")
                })
                .and_then(|()| fs::write(root.join("etc/group"), "root:x:0:\nuser:x:1000:\n"))
                .and_then(|()| COMMANDS.iter().try_for_each(|name| symlink("busybox", root.join("bin").join(name))));
            made.expect("files can be made");
            fs::copy("/bin/busybox", root.join("bin/busybox")).expect("busybox is there: install busybox-static");
        }
        let mut tar = Command::new("tar");
        let tar = tar.args(["-c", "--owner=0", "--group=0", "-C"]).arg(&root).arg(".").stdout(Stdio::piped()).spawn();
        let mut tar = tar.expect("tar runs");
        let archive = tar.stdout.take().expect("it is a pipe");
        let changes = changes.iter().flat_map(|change| ["--change", change]);
        let mut import = self.client();
        import.arg("import").args(changes).args(["-", image]).stdin(archive).stdout(Stdio::null());
        let status = import.status().expect("docker runs: install docker.io");
        let _ = tar.wait();
        assert!(status.success(), "docker import {image}: {status}");
    }

    /// Makes an image like [`BUSYBOX`](crate::BUSYBOX) that claims to be for a processor architecture which no machine has.
    ///
    /// # Panics
    /// If the engine refuses.
    pub fn import_foreign(&self, image: &str) {
        // `docker import --platform` would be shorter, but Docker 20.10 ignores its architecture.
        let script = r#"
cd "$(mktemp -d -p "$1")"
tar -cf layer.tar -C ../image .
layer=sha256:$(sha256sum layer.tar | cut -c 1-64)
printf '{"architecture": "alpha", "os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": ["%s"]}}' "$layer" > config.json
printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$2" > manifest.json
tar -c manifest.json config.json layer.tar | docker load
"#;
        let mut client = self.client_of("sh");
        let output = client.args(["-ec", script, "import"]).arg(self.dir()).arg(image).output().expect("sh runs");
        assert!(output.status.success(), "docker load: {}", String::from_utf8_lossy(&output.stderr));
    }
}
