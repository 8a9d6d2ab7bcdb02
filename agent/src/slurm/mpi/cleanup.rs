//! Removes the files that MPI programs have registered, such as their shared memory. A program that is killed cannot
//! remove them itself.
//!
//! The rules are those of PMIx (RFC 0027):
//!
//! - A path is removed when the program that has registered it disconnects, or when the step ends ([`Scope`]). A path
//!   that several programs have registered waits for the last of them.
//! - A directory loses its files, and is removed if it is then empty. [`DirectoryOptions`] change that.
//! - An ignored path stays, with all that is below it. So does whatever another user owns.
//! - A path that cannot be removed is skipped silently.
//!
//! This runs in the member, so with the rights and in the sandbox of the job. It follows no link inside a directory,
//! and enters no mount.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, Metadata},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use nix::unistd::geteuid;

/// The limit for the length of all paths that are registered at a time on one machine.
pub const MAX_REGISTERED_BYTES: usize = 1 << 20;

/// Identifies the connection of a program among those of its step on this machine.
pub type ProgramId = usize;

/// Whose end removes the paths of a registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    Program,
    #[default]
    Step,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryOptions {
    pub is_recursive: bool,
    /// Whether the registered directory itself stays.
    pub keeps_top: bool,
    /// Whether only empty subdirectories are removed, and no files.
    pub keeps_files: bool,
}

/// One request of a program.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Registration {
    pub scope: Scope,
    pub files: Vec<PathBuf>,
    pub directories: Vec<PathBuf>,
    pub options: DirectoryOptions,
    /// Absolute paths, or the names of entries in any directory.
    pub ignored: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    RelativePath,
    /// A path is to be both removed and ignored.
    Conflict,
    TooLarge,
}

/// A registered path, and the program whose end removes it. `None` stands for the step.
type Key = (Option<ProgramId>, PathBuf);

/// The registrations of one step on this machine.
#[derive(Default)]
pub struct Cleanup {
    files: BTreeSet<Key>,
    directories: BTreeMap<Key, DirectoryOptions>,
    ignored: BTreeSet<PathBuf>,
}

impl Cleanup {
    /// Adds all of a registration, or nothing.
    pub fn register(&mut self, program: ProgramId, registration: Registration) -> Result<(), Rejection> {
        self.check(&registration)?;

        let Registration { scope, files, directories, options, ignored } = registration;
        let owner = (scope == Scope::Program).then_some(program);
        self.ignored.extend(ignored);
        self.files.extend(files.into_iter().map(|path| (owner, path)));
        for path in directories {
            // If a directory is registered twice, an option of either request applies.
            let merged = self.directories.entry((owner, path)).or_default();
            merged.is_recursive |= options.is_recursive;
            merged.keeps_top |= options.keeps_top;
            merged.keeps_files |= options.keeps_files;
        }
        Ok(())
    }

    fn registered(&self) -> impl Iterator<Item = &PathBuf> {
        self.files.iter().chain(self.directories.keys()).map(|(_, path)| path)
    }

    fn check(&self, new: &Registration) -> Result<(), Rejection> {
        let new_targets = || new.files.iter().chain(&new.directories);
        let is_ambiguous =
            |ignored: &PathBuf| ignored.is_relative() && ignored.file_name() != Some(ignored.as_os_str());
        if new_targets().any(|path| path.is_relative()) || new.ignored.iter().any(is_ambiguous) {
            return Err(Rejection::RelativePath);
        }

        let targets = || self.registered().chain(new_targets());
        let ignored: BTreeSet<&PathBuf> = self.ignored.iter().chain(&new.ignored).collect();
        if targets().any(|path| ignored.contains(path)) {
            return Err(Rejection::Conflict);
        }

        let bytes: usize = targets().chain(ignored).map(|path| path.as_os_str().len()).sum();
        if bytes > MAX_REGISTERED_BYTES { Err(Rejection::TooLarge) } else { Ok(()) }
    }

    /// Removes what a program has registered for its own end. Blocking.
    pub fn end_program(&mut self, program: ProgramId) {
        self.remove_where(|owner| owner == Some(program));
    }

    /// Removes all that is still registered. Blocking.
    pub fn end_step(&mut self) {
        self.remove_where(|_| true);
    }

    fn remove_where(&mut self, is_due: impl Fn(Option<ProgramId>) -> bool) {
        let files: Vec<_> = self.files.extract_if(.., |(owner, _)| is_due(*owner)).collect();
        let directories: Vec<_> = self.directories.extract_if(.., |(owner, _), _| is_due(*owner)).collect();
        let in_use: BTreeSet<&PathBuf> = self.registered().collect();

        for (_, path) in files {
            if !in_use.contains(&path) && self.removable(&path).is_some() {
                let _ = fs::remove_file(path);
            }
        }

        // In reverse order, a registered directory is removed before the one that contains it.
        for ((_, path), options) in directories.into_iter().rev().filter(|((_, path), _)| !in_use.contains(path)) {
            // With a trailing slash, the path would follow a link.
            let path: PathBuf = path.components().collect();
            let Some(top) = self.removable(&path).filter(Metadata::is_dir) else { continue };
            self.clear(&path, top.dev(), options);
            if !options.keeps_top {
                let _ = fs::remove_dir(path);
            }
        }
    }

    /// Removes the entries of a directory on the file system `device`.
    fn clear(&self, directory: &Path, device: u64, options: DirectoryOptions) {
        // Close the directory before descending, so that a deep tree does not exhaust the descriptors.
        let paths: Vec<_> = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        for path in paths {
            let Some(entry) = self.removable(&path).filter(|entry| !entry.is_dir() || entry.dev() == device) else {
                continue;
            };

            if entry.is_dir() && options.is_recursive {
                self.clear(&path, device, options);
            }
            if entry.is_dir() && (options.is_recursive || options.keeps_files) {
                let _ = fs::remove_dir(path);
            } else if !entry.is_dir() && !options.keeps_files {
                let _ = fs::remove_file(path);
            }
        }
    }

    /// The metadata of a path, unless the path is ignored or belongs to another user.
    fn removable(&self, path: &Path) -> Option<Metadata> {
        let is_name_ignored = path.file_name().is_some_and(|name| self.ignored.contains(Path::new(name)));
        if is_name_ignored || self.ignored.contains(path) {
            return None;
        }
        fs::symlink_metadata(path).ok().filter(|entry| entry.uid() == geteuid().as_raw())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const TREE: [&str; 7] = ["outside", "outside/a", "top", "top/a", "top/empty", "top/sub", "top/sub/b"];

    /// Creates [`TREE`], in which the names of one letter are files, and `top/link` as a link to `outside`.
    fn tree() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for path in TREE.map(|name| root.path().join(name)) {
            if path.file_name().unwrap().len() == 1 {
                fs::write(path, "").unwrap();
            } else {
                fs::create_dir(path).unwrap();
            }
        }

        symlink("../outside", root.path().join("top/link")).unwrap();
        root
    }

    fn remaining(root: &Path) -> String {
        let names: Vec<_> = TREE.into_iter().filter(|name| root.join(name).exists()).collect();
        names.join(" ")
    }

    #[test]
    fn the_options_decide_what_remains_of_a_directory() {
        let flat = DirectoryOptions::default();
        let recursive = DirectoryOptions { is_recursive: true, ..flat };
        for (name, options, ignored, expected) in [
            ("top", flat, None, " top top/empty top/sub top/sub/b"),
            ("top", recursive, None, ""),
            ("top", DirectoryOptions { keeps_top: true, ..recursive }, None, " top"),
            ("top", DirectoryOptions { keeps_files: true, ..recursive }, None, " top top/a top/sub top/sub/b"),
            ("top", recursive, Some("top/sub"), " top top/sub top/sub/b"),
            ("top", recursive, Some("b"), " top top/sub top/sub/b"),
            ("top/link/", recursive, None, " top top/a top/empty top/sub top/sub/b"),
        ] {
            let root = tree();
            let path = |name: &str| if name.len() == 1 { name.into() } else { root.path().join(name) };
            let ignored = Vec::from_iter(ignored.map(path));
            let registration = Registration { directories: vec![path(name)], options, ignored, ..Default::default() };

            let mut cleanup = Cleanup::default();
            cleanup.register(0, registration).unwrap();
            cleanup.end_step();

            assert_eq!(remaining(root.path()), format!("outside outside/a{expected}"), "{name} {options:?}");
        }
    }

    #[test]
    fn a_file_lasts_as_long_as_its_scope() {
        let root = tree();
        let mut cleanup = Cleanup::default();
        for (program, scope, name) in [
            (0, Scope::Program, "top/a"),
            (0, Scope::Step, "top/sub/b"),
            (0, Scope::Program, "outside/a"),
            (1, Scope::Program, "outside/a"),
        ] {
            let files = vec![root.path().join(name)];
            cleanup.register(program, Registration { scope, files, ..Default::default() }).unwrap();
        }

        cleanup.end_program(0);
        assert_eq!(remaining(root.path()), "outside outside/a top top/empty top/sub top/sub/b");

        // The task's next program uses the same name.
        fs::write(root.path().join("top/a"), "").unwrap();
        cleanup.end_step();
        assert_eq!(remaining(root.path()), "outside top top/a top/empty top/sub");
    }

    #[test]
    fn ambiguous_conflicting_and_oversized_requests_are_rejected() {
        let mut cleanup = Cleanup::default();
        let mut register = |file: &str, ignored: &str| {
            let registration =
                Registration { files: vec![file.into()], ignored: vec![ignored.into()], ..Default::default() };
            cleanup.register(0, registration)
        };

        assert_eq!(register("/a", "/b"), Ok(()));
        assert_eq!(register("c", "/b"), Err(Rejection::RelativePath));
        assert_eq!(register("/c", "d/e"), Err(Rejection::RelativePath));
        assert_eq!(register("/b", "/d"), Err(Rejection::Conflict));
        assert_eq!(register("/c", "/a"), Err(Rejection::Conflict));
        assert_eq!(register(&"/c".repeat(MAX_REGISTERED_BYTES), "/b"), Err(Rejection::TooLarge));
    }
}
