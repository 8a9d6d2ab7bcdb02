//! Prepares the jail of a virtual machine and boots it.

use std::{
    ffi::OsString,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    Firecracker, Options, api, drive,
    network::{self, Tap},
};
use crate::{
    AGENT_MEMORY, Failure, FailureKind, WorkerSpec,
    docker::is_dynamically_linked,
    factory::refused,
    process::{POLL_INTERVAL, WorkerDirectory, blocking, io_failure, launch},
};

/// Firecracker's limit of vCPUs.
pub(super) const MAX_CORES: u64 = 32;
/// Memory for the guest's kernel and init.
const KERNEL_MEMORY: u64 = 64 << 20;
/// A guest gets an extra 1/32 of its memory for kernel overhead. The kernel's table of memory pages alone takes 1/64.
const KERNEL_SHARE_DIVISOR: u64 = 32;
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
/// The directory that Firecracker sees as its root, or as its working directory if there is no jailer.
const JAIL: &str = "root";
/// A marker file: the machine is fully configured and started.
const BOOTED: &str = "booted";
/// The kernel command line: print little, exit instead of rebooting, and run the init that
/// `scripts/firecracker/build-rootfs.sh` installs.
const KERNEL_ARGUMENTS: &str = "console=ttyS0 reboot=k panic=1 pci=off quiet loglevel=1 init=/.hodei/init";

/// The directory with all files that Firecracker may open.
pub(super) fn jail(directory: &WorkerDirectory) -> PathBuf {
    directory.path.join(JAIL)
}

pub(super) fn is_booted(directory: &WorkerDirectory) -> bool {
    directory.path.join(BOOTED).exists()
}

impl Firecracker {
    /// Boots a machine. `lock` is the lock of its directory.
    pub(super) async fn boot(
        &self,
        directory: &WorkerDirectory,
        lock: File,
        image: &Path,
        spec: &WorkerSpec,
    ) -> Result<(), Failure> {
        // Create the tap device and the jail's files.
        let options = self.options.clone();
        let path = directory.path.clone();
        let id = directory.record.id.clone();
        let image = image.to_owned();
        let owned_spec = spec.clone();
        let tap = blocking(move || {
            let user = network::user(&id);
            let tap = network::add(&id, options.gateway, user)?;
            let settings = drive::content(&owned_spec, tap.address, options.gateway);
            populate_jail(&path.join(JAIL), &options, &image, &settings, user)
                .map_err(|error| io_failure(&path, &error))?;
            Ok(tap)
        })
        .await?;

        launch(directory, lock, &self.options.command(directory), &[])?;
        wait_for_api(directory).await?;

        let jail = jail(directory);

        // Make Firecracker log only errors. It shares an output file with the guest, and would otherwise bury the
        // guest's last lines. Ignore a failure, because old releases reject this request unless it names a log file.
        if let Err(failure) = api::put(&jail, "logger", &json!({ "level": "Error" })).await {
            tracing::debug!(%failure, "Firecracker logs more than errors");
        }

        for (path, body) in requests(spec, &tap) {
            api::put(&jail, path, &body).await?;
        }

        api::send_action(&jail, "InstanceStart").await?;
        fs::write(directory.path.join(BOOTED), "").map_err(|error| io_failure(&directory.path, &error))
    }
}

/// Waits until a new Firecracker process listens on its API socket.
async fn wait_for_api(directory: &WorkerDirectory) -> Result<(), Failure> {
    let jail = jail(directory);
    let started_at = Instant::now();

    while !api::is_listening(&jail).await {
        if !directory.is_locked()? {
            let last_line = directory.tail(1).pop().unwrap_or_default();
            return Err(refused(format!("Firecracker exited at startup: {last_line}")));
        }
        if started_at.elapsed() > LISTEN_TIMEOUT {
            let message = format!("Firecracker does not listen in {}", jail.display());
            return Err(Failure::new(FailureKind::StartTimeout, message));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// The API requests that configure a machine. Paths are relative to the jail.
fn requests(spec: &WorkerSpec, tap: &Tap) -> [(&'static str, Value); 5] {
    let memory =
        spec.size.memory.saturating_add(AGENT_MEMORY + KERNEL_MEMORY + spec.size.memory / KERNEL_SHARE_DIVISOR);
    [
        (
            "machine-config",
            json!({ "vcpu_count": spec.size.cpu_millis.div_ceil(1_000).max(1), "mem_size_mib": memory >> 20 }),
        ),
        ("boot-source", json!({ "kernel_image_path": "kernel", "boot_args": KERNEL_ARGUMENTS })),
        (
            "drives/rootfs",
            json!({ "drive_id": "rootfs", "path_on_host": "rootfs", "is_root_device": true, "is_read_only": false }),
        ),
        (
            "drives/settings",
            json!({ "drive_id": "settings", "path_on_host": "settings", "is_root_device": false, "is_read_only": true }),
        ),
        ("network-interfaces/eth0", json!({ "iface_id": "eth0", "guest_mac": tap.mac(), "host_dev_name": tap.name })),
    ]
}

/// Writes the kernel and the drives into the jail, owned by the jail's user. Blocking.
fn populate_jail(jail: &Path, options: &Options, image: &Path, settings: &[u8], user: u32) -> io::Result<()> {
    fs::create_dir_all(jail)?;
    copy(&options.kernel, &jail.join("kernel"))?;
    copy(image, &jail.join("rootfs"))?;
    fs::write(jail.join("settings"), settings)?;

    for (file, mode) in [("kernel", 0o400), ("rootfs", 0o600), ("settings", 0o400)] {
        fs::set_permissions(jail.join(file), Permissions::from_mode(mode))?;
        if options.jailer.is_some() {
            chown(jail.join(file), Some(user), Some(user))?;
        }
    }
    Ok(())
}

/// Copies with `cp`, which keeps root file systems sparse and uses reflinks where possible.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut command = Command::new("cp");
    command.args(["--sparse=always", "--reflink=auto", "--"]).arg(from).arg(to).stdin(Stdio::null());
    // `cp` tells the cause of a failure only in its message, which other locales translate.
    let output = command.env("LC_ALL", "C").output()?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let kind =
        if stderr.ends_with("No space left on device") { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
    Err(io::Error::new(kind, stderr))
}

impl Options {
    /// The command line that starts Firecracker. The jailer execs Firecracker, so there is one process either way.
    fn command(&self, directory: &WorkerDirectory) -> Vec<OsString> {
        let name = directory.path.file_name().unwrap_or_default().to_owned();
        let api = ["--api-sock".into(), api::SOCKET.into()];
        let Some(jailer) = &self.jailer else {
            let in_jail = ["env".into(), "-C".into(), JAIL.into(), self.binary.clone().into()];
            return in_jail.into_iter().chain(["--id".into(), name]).chain(api).collect();
        };

        let user = OsString::from(network::user(&directory.record.id).to_string());
        let mut command =
            vec![jailer.clone().into(), "--id".into(), name, "--exec-file".into(), self.binary.clone().into()];
        command.extend(["--uid".into(), user.clone(), "--gid".into(), user]);
        command.extend(["--chroot-base-dir".into(), self.directory.clone().into(), "--".into()]);
        command.into_iter().chain(api).collect()
    }

    /// Checks that this host can run virtual machines, and returns Firecracker's version.
    pub(super) async fn check(&self) -> Result<String, Failure> {
        let options = self.clone();
        blocking(move || {
            let missing = |path: &Path| refused(format!("{} is missing", path.display()));
            for path in [Some(&options.binary), options.jailer.as_ref(), Some(&options.kernel)].into_iter().flatten() {
                if !path.is_file() {
                    return Err(missing(path));
                }
            }
            if !options.rootfs.exists() {
                return Err(missing(&options.rootfs));
            }

            let program = fs::read(&options.binary).map_err(|error| io_failure(&options.binary, &error))?;
            if options.jailer.is_some() && is_dynamically_linked(&program) {
                let message =
                    format!("{} is not linked statically, and its jail has no libraries", options.binary.display());
                return Err(refused(message));
            }

            let kvm = Path::new("/dev/kvm");
            File::options().read(true).write(true).open(kvm).map_err(|error| io_failure(kvm, &error))?;

            let output = Command::new(&options.binary).arg("--version").stdin(Stdio::null()).output();
            let output = output.map_err(|error| io_failure(&options.binary, &error))?;
            Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().to_owned())
        })
        .await
    }
}
