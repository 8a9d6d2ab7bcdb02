//! A registry with a password, beside the engine. It can be made to fail.

use std::{
    fs,
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use crate::{
    Engine,
    fault::{Fault, Proxy},
};

/// The registry's address for the engine. Engines need no TLS on loopback.
const ADDRESS: &str = "127.0.0.1:5000";
/// Where the real registry listens. Requests come through the proxy at [`ADDRESS`].
const BEHIND: &str = "127.0.0.1:5001";
/// The only user.
const USER: &str = "puller";
/// The password. Its base64 contains characters that differ between the two base64 alphabets. Clients sometimes mix
/// these up.
const PASSWORD: &str = "a???~~~>>>b";
/// `user:hash` as `htpasswd -B` writes it.
const PASSWORDS: &str = "puller:$2y$05$abcdefghijklmnopqrstuu38ZkS1C.HGryvH1pRHQoJc9TItBhYSK\n";
/// How long the registry may take to answer.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A registry that asks for a password. It ends with the engine.
#[derive(Debug)]
pub struct Registry {
    running: Child,
    proxy: Proxy,
}

impl Registry {
    /// Starts a registry and pushes the engine's image `image` to it. The engine does not keep the image under its new
    /// name.
    ///
    /// # Panics
    /// If the registry does not start or refuses the image.
    pub fn start(engine: &Engine, image: &str) -> Self {
        let dir = engine.dir().join("registry");
        fs::create_dir_all(&dir).expect("a directory can be made");
        let at = dir.display();
        let config = format!(
            "version: 0.1\nlog: {{level: warn}}\nstorage: {{filesystem: {{rootdirectory: {at}/data}}}}\n\
             http: {{addr: \"{BEHIND}\"}}\nauth: {{htpasswd: {{realm: tests, path: {at}/passwords}}}}\n"
        );
        fs::write(dir.join("passwords"), PASSWORDS).expect("a file can be written");
        fs::write(dir.join("config.yml"), config).expect("a file can be written");
        let log = fs::File::create(dir.join("log")).expect("a file can be made");
        let mut command = engine.inside("docker-registry");
        command.arg("serve").arg(dir.join("config.yml")).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let running = command.spawn().expect("nsenter runs: install util-linux");
        let registry = Self { running, proxy: Proxy::start(engine.listen_at(ADDRESS), BEHIND, engine.entrance()) };
        let by = Instant::now() + START_TIMEOUT;
        let log_in = ["login", "--username", USER, "--password", PASSWORD, ADDRESS];
        while !engine.client().args(log_in).output().is_ok_and(|output| output.status.success()) {
            let log = || fs::read_to_string(dir.join("log")).unwrap_or_default();
            assert!(Instant::now() < by, "no registry answers (install docker-registry): {}", log());
            thread::sleep(Duration::from_millis(50));
        }
        let name = registry.name(image);
        engine.docker(&["tag", image, &name]);
        engine.docker(&["push", "--quiet", &name]);
        engine.docker(&["rmi", &name]);
        engine.docker(&["logout", ADDRESS]);
        registry
    }

    /// The name of an image in this registry.
    pub fn name(&self, image: &str) -> String {
        format!("{ADDRESS}/{image}")
    }

    /// Sets how the registry fails from now on; `None`: it works.
    pub fn fail(&self, fault: Option<Fault>) {
        self.proxy.set(fault);
    }

    /// The user and the password that may pull.
    pub const fn credential(&self) -> (&'static str, &'static str) {
        (USER, PASSWORD)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.running.kill();
        let _ = self.running.wait();
    }
}
