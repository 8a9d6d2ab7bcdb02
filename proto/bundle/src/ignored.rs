//! The content of a folder without what `.gitignore` and `.hodeiignore` name.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fs, iter};

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::selection::Filter;
use crate::{Error, Result, Selection};

const GIT: &str = ".git";
const OWN_FILE: &str = ".hodeiignore";
/// A rule in the first wins over any rule in the second, whatever folders they are in.
const RULE_FILES: [&str; 2] = [OWN_FILE, ".gitignore"];

impl Selection {
    /// Adds what is in a folder, but for `.git` and what is ignored or excluded.
    ///
    /// The rules of parent folders count up to the top of the repository, if there is one. Rules that are private to a
    /// user or a clone do not count, so that all who have the same files send the same.
    pub fn add_contents(&mut self, folder: &Path) -> Result<()> {
        let path = fs::canonicalize(folder).map_err(|error| Error::file("open the folder", folder, error))?;
        let levels = path.ancestors().position(|folder| folder.join(GIT).exists()).unwrap_or(0) + 1;
        let folders: Vec<&Path> = path.ancestors().take(levels).collect();
        let rules = folders.into_iter().rev().try_fold(None, |outer, folder| Rules::read(folder, outer))?;
        let excluded = self.excluded.clone();
        self.add_below(folder, &NotIgnored { path, rules, excluded: &excluded })
    }

    /// Later calls of [`Self::add_contents`] leave this file or folder out. It need not exist.
    pub fn exclude(&mut self, path: &Path) {
        self.excluded.extend(fs::canonicalize(path));
    }
}

/// The rules of one folder, in the order of [`RULE_FILES`].
struct Rules {
    folder: PathBuf,
    files: [Gitignore; 2],
    outer: Option<Rc<Rules>>,
}

impl Rules {
    fn read(folder: &Path, outer: Option<Rc<Self>>) -> Result<Option<Rc<Self>>> {
        let [own, git] = RULE_FILES.map(|name| read_file(&folder.join(name)));
        Ok(match (own?, git?) {
            (None, None) => outer,
            (own, git) => {
                let files = [own, git].map(|file| file.unwrap_or_else(Gitignore::empty));
                Some(Rc::new(Self { folder: folder.to_owned(), files, outer }))
            }
        })
    }

    fn ignore(&self, path: &Path, is_folder: bool) -> bool {
        let mut verdicts = (0..RULE_FILES.len()).flat_map(|file| {
            iter::successors(Some(self), |rules| rules.outer.as_deref()).map(move |rules| {
                rules.files[file].matched(path.strip_prefix(&rules.folder).unwrap_or(path), is_folder)
            })
        });
        verdicts.find(|verdict| !verdict.is_none()).is_some_and(|verdict| verdict.is_ignore())
    }
}

fn read_file(path: &Path) -> Result<Option<Gitignore>> {
    if !path.is_file() {
        return Ok(None);
    }
    let bytes = fs::read(path).map_err(|error| Error::file("read", path, error))?;
    let mut builder = GitignoreBuilder::new(".");
    for (number, line) in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines().enumerate() {
        // Git passes over a line that it cannot read. In our own file, that would send what was meant to stay here.
        if let Err(error) = builder.add_line(None, line)
            && path.ends_with(OWN_FILE)
        {
            return Err(Error::Invalid(format!("{}, line {}: {error}", path.display(), number + 1)));
        }
    }
    builder.build().map(Some).map_err(|error| Error::Invalid(format!("{}: {error}", path.display())))
}

struct NotIgnored<'a> {
    /// Without links, like the excluded paths.
    path: PathBuf,
    rules: Option<Rc<Rules>>,
    excluded: &'a [PathBuf],
}

impl Filter for NotIgnored<'_> {
    fn child(&self, name: &OsStr, is_folder: bool) -> Result<Option<Self>> {
        let path = self.path.join(name);
        if name == GIT
            || self.excluded.contains(&path)
            || self.rules.as_ref().is_some_and(|rules| rules.ignore(&path, is_folder))
        {
            return Ok(None);
        }
        let rules = if is_folder { Rules::read(&path, self.rules.clone())? } else { None };
        Ok(Some(Self { path, rules, excluded: self.excluded }))
    }
}
