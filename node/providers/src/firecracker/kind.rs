//! The settings of providers of the kind `firecracker`.

use std::{env, net::Ipv4Addr, path::PathBuf, sync::Arc};

use super::{Firecracker, Options};
use crate::{
    Failure,
    factory::{Kind, Provider, ProviderContext, Setting, Settings, refused},
};

/// The environment variable with Firecracker's path, which overrides the search in `PATH`. This is not a setting,
/// because the right to add a provider must not allow running arbitrary programs.
const BINARY_VARIABLE: &str = "HODEI_FC_BIN";
/// The default of the setting `address`: the host's address on the workers' network.
const DEFAULT_GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 1);

/// Firecracker virtual machines.
pub const KIND: Kind = Kind {
    name: "firecracker",
    is_local: |_| true,
    settings: &[
        Setting::plain("kernel", "an uncompressed Linux kernel"),
        Setting::plain(
            "rootfs",
            "a file of scripts/firecracker/build-rootfs.sh, or a directory with one for each image",
        ),
        Setting::plain("address", "this machine's address on the workers' network, a /16; default: 172.30.0.1"),
        Setting::plain("jailer", "no: run Firecracker without the jailer, which is for tests only"),
    ],
    build,
};

fn build(settings: &Settings, context: ProviderContext) -> Result<Arc<dyn Provider>, Failure> {
    let path = |name| settings.get(name).map(PathBuf::from).ok_or_else(|| refused(format!("{name}: expected a path")));
    let binary =
        binary().ok_or_else(|| refused(format!("install firecracker, or set {BINARY_VARIABLE} to its path")))?;
    let jailer = match settings.get("jailer") {
        Some("no") => None,
        None | Some("yes") => Some(binary.with_file_name("jailer")),
        Some(other) => return Err(refused(format!("jailer: expected yes or no, not {other}"))),
    };
    let gateway = match settings.get("address") {
        Some(text) => text.parse().map_err(|error| refused(format!("address: {text}: {error}")))?,
        None => DEFAULT_GATEWAY,
    };

    let options = Options {
        owner: context.owner,
        jailer,
        kernel: path("kernel")?,
        rootfs: path("rootfs")?,
        gateway,
        directory: context.directory,
        binary,
    };
    Ok(Arc::new(Firecracker::new(options)))
}

fn binary() -> Option<PathBuf> {
    if let Some(named) = env::var_os(BINARY_VARIABLE).filter(|path| !path.is_empty()) {
        return Some(named.into());
    }
    let path = env::var_os("PATH")?;
    env::split_paths(&path).map(|directory| directory.join("firecracker")).find(|file| file.is_file())
}
