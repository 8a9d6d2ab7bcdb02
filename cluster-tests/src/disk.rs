//! Disks whose power can be cut: an ext4 file system in a file, mounted through a loop device.
//!
//! [`Disk::cut_power`] shuts the file system down at once without flushing its journal. Data that were not made durable
//! by fsync are lost, as after a power failure. [`Disk::slow_down`] and [`freeze`] delay writes.

use std::{
    fs::{self, File},
    io::{self, Seek as _, SeekFrom, Write as _},
    os::fd::AsRawFd as _,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use nix::{
    fcntl::{FallocateFlags, fallocate},
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::Pid,
};

use crate::groups::Group;

nix::ioctl_read! {
    /// `EXT4_IOC_SHUTDOWN`, 0x8004587d.
    ext4_shutdown, b'X', 125, u32
}
nix::ioctl_readwrite! {
    /// `FIFREEZE`, 0xc0045877.
    freeze_file_system, b'X', 119, i32
}
nix::ioctl_readwrite! {
    /// `FITHAW`, 0xc0045878.
    thaw_file_system, b'X', 120, i32
}
/// The flag for a shutdown that flushes neither the journal nor data.
const WITHOUT_FLUSHING: u32 = 2;
const DETACH_TIMEOUT: Duration = Duration::from_secs(30);
const SHRINK_MARGIN_BYTES: u64 = 1 << 20;

/// Moves this thread, and the processes that it starts, into a mount namespace of their own. Call this before the first
/// disk is created whose power is to be cut. Other tests also create mount namespaces. Without this call, the disk
/// would stay mounted there after [`Disk::restore_power`] has unmounted it here.
///
/// # Panics
/// If the kernel refuses.
pub fn mount_apart() {
    unshare(CloneFlags::CLONE_NEWNS).expect("root may make a mount namespace");
    let all = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, all, None::<&str>).expect("mounts can be made private");
}

/// A mounted file system in a file. Dropping it unmounts it.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    at: PathBuf,
    /// The mount point of the memory file system that contains the image, if there is one.
    memory: Option<PathBuf>,
}

impl Disk {
    /// Creates `<dir>/<name>.img` with `mib` MiB and mounts it at `<dir>/<name>`.
    ///
    /// # Panics
    /// If the image cannot be created or mounted.
    pub fn new(dir: &Path, name: &str, mib: u64) -> Self {
        let disk = Self { image: dir.join(format!("{name}.img")), at: dir.join(name), memory: None };
        let image = File::create(&disk.image).expect("an image can be made");
        image.set_len(mib << 20).expect("an image can be extended");
        fs::create_dir_all(&disk.at).expect("a mount point can be made");
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&disk.image));
        disk.mount();
        disk
    }

    /// Like [`Disk::new`], with the image in memory. The memory is limited, so [`Disk::exhaust`] can use it up.
    ///
    /// # Panics
    /// If the image cannot be created or mounted.
    pub fn in_memory(dir: &Path, name: &str, mib: u64) -> Self {
        let memory = dir.join(format!("{name}.memory"));
        fs::create_dir_all(&memory).expect("a mount point can be made");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"]).arg(&memory));
        let mut disk = Self::new(&memory, name, mib);
        disk.memory = Some(memory);
        disk
    }

    /// Fills the tmpfs that holds the disk's image. Writes to the disk then succeed, but fsync fails.
    ///
    /// # Panics
    /// If the image is not in memory.
    pub fn exhaust(&self) {
        let memory = self.memory.as_ref().expect("its image is in memory");
        // Shrink the tmpfs first, because filling all of it would block the clients on this thread for seconds. If the
        // image has grown beyond the margin meanwhile, the resize fails, and the fill only takes longer.
        let used = fs::metadata(&self.image).expect("the image exists").blocks() * 512;
        let _ = resize_memory(memory, used + SHRINK_MARGIN_BYTES);
        fill(&memory.join("filler")).expect("memory can be filled");
    }

    /// Frees the memory again, and remounts the disk, because a file system that has failed stays unusable.
    ///
    /// # Panics
    /// If a process still uses the disk.
    pub fn replenish(&self) {
        let memory = self.memory.as_ref().expect("its image is in memory");
        fs::remove_file(memory.join("filler")).expect("the file that filled the memory exists");
        let size = fs::metadata(&self.image).expect("the image exists").len();
        resize_memory(memory, size).expect("the memory can get its size back");
        self.restore_power();
    }

    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Cuts the power: everything that is not durable is lost. Kill the processes that use the disk, then call
    /// [`Disk::restore_power`].
    ///
    /// # Panics
    /// If the file system refuses.
    #[allow(unsafe_code)]
    pub fn cut_power(&self) {
        let root = File::open(&self.at).expect("the mount point can be opened");
        let mut how = WITHOUT_FLUSHING;
        // SAFETY: the descriptor is open, and the kernel reads one u32 from the pointer, which outlives the call.
        let cut = unsafe { ext4_shutdown(root.as_raw_fd(), &raw mut how) };
        cut.expect("ext4 can be shut down");
    }

    /// Mounts the disk again, which replays the journal.
    ///
    /// # Panics
    /// If a process still uses the disk.
    pub fn restore_power(&self) {
        run(Command::new("umount").arg(&self.at));
        // Wait until the kernel has detached the loop device. Otherwise `mount` would reuse the device, and with it the
        // failed file system.
        let mut devices = Command::new("losetup");
        devices.arg("--associated").arg(&self.image);
        let deadline = Instant::now() + DETACH_TIMEOUT;
        while !devices.output().expect("losetup runs").stdout.is_empty() {
            assert!(Instant::now() < deadline, "{} is still in use", self.image.display());
            std::thread::sleep(Duration::from_millis(20));
        }
        self.mount();
    }

    /// Triggers an ext4 error, which makes the file system read-only until [`Disk::restore_power`].
    ///
    /// # Panics
    /// If the kernel refuses.
    pub fn find_error(&self) {
        let mounts = fs::read_to_string("/proc/thread-self/mounts").expect("there are mounts");
        let at = self.at.display().to_string();
        let device = mounts.lines().find_map(|line| {
            let mut fields = line.split(' ');
            let device = fields.next()?.strip_prefix("/dev/")?;
            (fields.next()? == at).then_some(device)
        });
        let trigger = format!("/sys/fs/ext4/{}/trigger_fs_error", device.expect("it is mounted"));
        fs::write(trigger, "requested by a test").expect("ext4 accepts the request for an error");
    }

    /// Limits the writes of a process to this disk to `writes_per_second`, until the returned value is dropped.
    ///
    /// # Panics
    /// If control groups are not permitted.
    pub fn slow_down(&self, process: Pid, writes_per_second: u32) -> Group {
        let device = fs::metadata(&self.at).expect("it is mounted").dev();
        Group::slow(process, device, writes_per_second)
    }

    fn mount(&self) {
        // Without `--rw`, `mount` falls back to a read-only mount.
        run(Command::new("mount").args(["--rw", "-o", "loop,errors=remount-ro"]).arg(&self.image).arg(&self.at));
    }
}

/// Blocks all writes to the file system at this mount point until the returned value is dropped. Processes wait in
/// system calls that no signal interrupts.
///
/// # Panics
/// If the file system refuses.
#[must_use]
#[allow(unsafe_code)]
pub fn freeze(at: &Path) -> FreezeGuard {
    let root = File::open(at).expect("the mount point can be opened");
    let mut unused = 0;
    // SAFETY: the descriptor is open, and the kernel does not look at what the pointer points to.
    let frozen = unsafe { freeze_file_system(root.as_raw_fd(), &raw mut unused) };
    frozen.expect("ext4 can be frozen");
    FreezeGuard { root }
}

/// A frozen file system. Dropping this value thaws it.
#[derive(Debug)]
pub struct FreezeGuard {
    root: File,
}

impl Drop for FreezeGuard {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        let mut unused = 0;
        // SAFETY: the descriptor is open, and the kernel does not look at what the pointer points to.
        let thawed = unsafe { thaw_file_system(self.root.as_raw_fd(), &raw mut unused) };
        if let Err(error) = thawed {
            eprintln!("a file system stays frozen: {error}");
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unmount lazily, because a process of a failed test may still have a file open. The loop device goes with the
        // mount.
        for at in [Some(&self.at), self.memory.as_ref()].into_iter().flatten() {
            let _ = Command::new("umount").arg("-l").arg(at).status();
        }
    }
}

/// Fills the file system with one file, to the last byte.
pub fn fill(path: &Path) -> io::Result<()> {
    let mut filler = File::create(path)?;
    // Allocate most of the space with `fallocate`, which is fast. Then fill the remainder with ever smaller writes.
    let mut taken = 0;
    let mut piece = 1_i64 << 30;
    while piece >= 1 << 16 {
        match fallocate(&filler, FallocateFlags::empty(), taken, piece) {
            Ok(()) => taken += piece,
            Err(_) => piece /= 2,
        }
    }
    filler.seek(SeekFrom::End(0))?;
    let mut bytes = vec![0x5a; 1 << 16];
    while !bytes.is_empty() {
        if filler.write_all(&bytes).is_err() {
            bytes.truncate(bytes.len() / 2);
        }
    }
    Ok(())
}

/// Removes the file of [`fill`] durably, so that a power cut does not bring it back.
pub fn empty(path: &Path) {
    if fs::remove_file(path).is_ok()
        && let Some(dir) = path.parent()
    {
        let _ = File::open(dir).and_then(|dir| dir.sync_all());
    }
}

/// Sets the size of the tmpfs at this mount point.
fn resize_memory(at: &Path, bytes: u64) -> nix::Result<()> {
    mount(None::<&str>, at, None::<&str>, MsFlags::MS_REMOUNT, Some(format!("size={bytes}").as_str()))
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use super::*;

    fn write(disk: &Path) {
        let mut file = File::create(disk.join("file")).expect("a file can be made");
        file.write_all(b"x").expect("it can be written");
        file.sync_all().expect("it can be made durable");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_disk_that_is_mounted_apart_gets_an_error_and_loses_it_again() {
        mount_apart();
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::in_memory(dir.path(), "disk", 16);
        let mounts_of_others = fs::read_to_string("/proc/self/mounts").unwrap();
        assert!(!mounts_of_others.contains(disk.path().to_str().unwrap()), "{mounts_of_others}");

        disk.find_error();
        File::create(disk.path().join("refused")).unwrap_err();

        disk.restore_power();
        write(disk.path());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_small_filler_makes_syncs_fail_until_the_disk_is_replenished() {
        mount_apart();
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::in_memory(dir.path(), "disk", 64);
        let store = |name| {
            let mut file = File::create(disk.path().join(name))?;
            file.write_all(&vec![1; 8 << 20])?;
            file.sync_all()
        };
        disk.exhaust();
        assert!(fs::metadata(dir.path().join("disk.memory/filler")).unwrap().len() < 8 << 20);
        store("first").unwrap_err();
        disk.replenish();
        store("second").unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn writes_to_a_frozen_disk_wait_until_it_is_thawed() {
        let dir = tempfile::tempdir().expect("a directory can be made");
        let disk = Disk::new(dir.path(), "disk", 16);
        let path = disk.path().to_owned();
        let (report_written, written) = mpsc::channel();
        let frozen = freeze(&path);
        let writer = thread::spawn(move || {
            write(&path);
            let _ = report_written.send(());
        });
        assert!(written.recv_timeout(Duration::from_millis(300)).is_err());

        // Drop the guard during a panic, as a failing test would. That must thaw the disk too.
        let dropped = thread::spawn(move || {
            let _frozen = frozen;
            std::panic::resume_unwind(Box::new("a test panics"));
        });
        assert!(dropped.join().is_err());
        assert!(written.recv_timeout(Duration::from_secs(30)).is_ok());
        assert!(writer.join().is_ok());
    }
}
