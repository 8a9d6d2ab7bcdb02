//! The settings of providers of the kind `custom`.

use std::{env, path::Path, sync::Arc};

use super::Custom;
use crate::{
    Failure,
    factory::{Kind, Provider, ProviderContext, Setting, Settings, refused},
};

/// The default directory of executables. `HODEI_PROVIDERS_DIR` overrides it.
pub const DIRECTORY: &str = "/etc/hodei/providers";
const DIRECTORY_VARIABLE: &str = "HODEI_PROVIDERS_DIR";
/// The value of the setting `nodes` if every node has the executable.
const ALL: &str = "all";

/// Executables that provision workers.
pub const KIND: Kind = Kind {
    name: "custom",
    is_local: |settings| settings.get("nodes") != Some(ALL),
    settings: &[
        Setting::plain("command", "the name of an executable in /etc/hodei/providers"),
        Setting::plain("config", "a string that is passed to the executable"),
        Setting::secret("secret", "secret whose content the executable gets"),
        Setting::plain(
            "address",
            "this machine's address on the workers' network, such as 127.0.0.1 if they run on this machine",
        ),
        Setting::plain("nodes", "all: every node has the executable, and the leader uses it; default: one node has it"),
        Setting::plain(
            "dedicated",
            "true: each worker is a new machine of its own, which may run a user's jobs under private rights",
        ),
    ],
    build,
};

/// Builds the provider. Does not check that the executable exists, because it may be installed later.
fn build(settings: &Settings, context: ProviderContext) -> Result<Arc<dyn Provider>, Failure> {
    let name = settings
        .get("command")
        .ok_or_else(|| refused(format!("command: expected the name of a file in {DIRECTORY}")))?;
    if name.starts_with('.') || name.contains('/') {
        return Err(refused(format!("command: expected the name of a file in {DIRECTORY}, not {name}")));
    }

    if let Some(other) = settings.get("nodes").filter(|nodes| *nodes != ALL) {
        return Err(refused(format!("nodes: expected {ALL} or nothing, not {other}")));
    }
    if let Some(other) = settings.get("dedicated").filter(|value| !matches!(*value, "true" | "false")) {
        return Err(refused(format!("dedicated: expected true or false, not {other}")));
    }

    let address = match settings.get("address") {
        Some(_) if settings.get("nodes").is_some() => {
            return Err(refused("address: only for an executable on one node, without nodes=all"));
        }
        Some(text) => Some(text.parse().map_err(|error| refused(format!("address: {text}: {error}")))?),
        None => None,
    };

    let directory = env::var_os(DIRECTORY_VARIABLE).filter(|directory| !directory.is_empty());
    Ok(Arc::new(Custom {
        command: Path::new(&directory.unwrap_or_else(|| DIRECTORY.into())).join(name),
        owner: context.owner,
        config: settings.get("config").unwrap_or_default().to_owned(),
        secret: settings.secret.get("secret").cloned(),
        address,
        calls: Arc::default(),
    }))
}
