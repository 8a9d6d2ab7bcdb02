//! The shell script with which a machine downloads the agent from a node, verifies it and starts it.

use std::fmt::Write as _;

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::{Secret, WorkerSpec};

/// Where a machine downloads its agent, and how it verifies the nodes and the download.
#[derive(Clone, Debug)]
pub struct Bootstrap<'a> {
    /// The URL path at which every node serves the agent binary.
    pub path: &'a str,
    /// SHA-256 of the agent binary, in hex.
    pub sha256: &'a str,
    pub ca_pem: &'a str,
    /// The DNS name in every node's certificate.
    pub node_name: &'a str,
    /// SHA-256 of each node's public key.
    pub node_keys: &'a [[u8; 32]],
}

impl Bootstrap<'_> {
    /// The script for one worker. It contains the worker's token.
    pub fn script(&self, spec: &WorkerSpec) -> Secret {
        let keys: Vec<_> = self.node_keys.iter().map(|key| format!("sha256//{}", STANDARD.encode(key))).collect();

        let mut script = preamble(spec);
        for (name, value) in [
            ("architecture", spec.machine.architecture.as_str()),
            ("agent_path", self.path),
            ("agent_sha256", self.sha256),
            ("node_name", self.node_name),
            ("node_keys", &keys.join(";")),
            ("ca_pem", self.ca_pem),
        ] {
            let _ = writeln!(script, "{name}={}", quote(value));
        }

        script.push_str(include_str!("bootstrap.sh"));
        script.into()
    }
}

/// The first lines of a script that runs an agent. They export the agent's environment, and prepend the agent's
/// arguments to `$@`.
pub fn preamble(spec: &WorkerSpec) -> String {
    // Turn off shell tracing, which would print the token. A provider may embed this script in one that has `set -x`.
    let mut script = "#!/bin/sh\nset +xv\n".to_owned();
    for (name, value) in spec.variables() {
        let _ = writeln!(script, "export {name}={}", quote(&value));
    }
    let arguments: Vec<_> = spec.arguments().iter().map(|argument| quote(argument)).collect();
    let _ = writeln!(script, "set -- {} \"$@\"", arguments.join(" "));
    script
}

/// Quotes a string for a POSIX shell.
pub(crate) fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
