//! The content of a folder as Git sees it: what is tracked, and what is not ignored. `.hodeiignore` wins over both.
//!
//! Each repository has its own rules of Git. Those of `.hodeiignore` also hold in the repositories below.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs;
use std::iter::successors;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::git::{GIT, Repository};
use crate::selection::{Filter, Ignored};
use crate::{Error, Result, Selection};

const OWN_FILE: &str = ".hodeiignore";
const GIT_FILE: &str = ".gitignore";
/// The classes that Git has in patterns.
const CLASSES: [(&str, &str); 7] = [
    ("[:alnum:]", "a-zA-Z0-9"),
    ("[:alpha:]", "a-zA-Z"),
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9a-fA-F"),
    ("[:space:]", " \t"),
];

impl Selection {
    /// Adds what is in a folder, but for `.git` and what is ignored or excluded. The rules of parent folders count up to the top
    /// of the repository, if there is one, but not for the folder itself.
    pub fn add_contents(&mut self, folder: &Path) -> Result<()> {
        let root = fs::canonicalize(folder).map_err(|error| Error::file("open the folder", folder, error))?;
        let levels = root.ancestors().position(|folder| folder.join(GIT).exists()).unwrap_or(0) + 1;
        let walk = Walk { root, excluded: self.excluded.clone(), ignored: RefCell::default() };
        let mut filter =
            NotIgnored { walk: &walk, path: PathBuf::new(), own: None, git: None, repository: None, ignored_by: None };
        for folder in walk.root.ancestors().take(levels).collect::<Vec<_>>().into_iter().rev() {
            filter = filter.enter(folder.to_owned(), None)?;
        }
        self.add_below(folder, &filter)?;
        self.ignored.extend(walk.ignored.take());
        self.ignored.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(())
    }

    /// Later calls of [`Self::add_contents`] leave this file or folder out. It need not exist.
    pub fn exclude(&mut self, path: &Path) {
        self.excluded.extend(fs::canonicalize(path));
    }

    /// What rules have left out. A folder stands for its content.
    pub fn ignored(&self) -> &[Ignored] {
        &self.ignored
    }
}

/// The rules of one file, which win over the `outer` ones.
struct Rules {
    file: PathBuf,
    /// What the patterns are relative to.
    folder: PathBuf,
    patterns: Gitignore,
    outer: Option<Rc<Rules>>,
}

impl Rules {
    fn read(file: PathBuf, folder: &Path, outer: Option<Rc<Self>>) -> Result<Option<Rc<Self>>> {
        if !file.is_file() || (file.ends_with(GIT_FILE) && file.is_symlink() && file.parent() == Some(folder)) {
            return Ok(outer);
        }
        let bytes = fs::read(&file).map_err(|error| Error::file("read", &file, error))?;
        let mut builder = GitignoreBuilder::new(".");
        let is_own = file.ends_with(OWN_FILE);
        for (number, line) in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines().enumerate() {
            // Git passes over a line that it cannot read. In our own file, that would send what was meant to stay here.
            if let Err(error) = builder.add_line(None, &if is_own { line.to_owned() } else { as_in_git(line) })
                && is_own
            {
                return Err(Error::Invalid(format!("{}, line {}: {error}", file.display(), number + 1)));
            }
        }
        let patterns = builder.build().map_err(|error| Error::Invalid(format!("{}: {error}", file.display())))?;
        Ok(Some(Rc::new(Self { file, folder: folder.to_owned(), patterns, outer })))
    }

    /// The verdict of the first rule that matches. For a rule that ignores, its file.
    fn verdict(rules: Option<&Rc<Self>>, path: &Path, is_folder: bool) -> Match<Rc<Self>> {
        let mut verdicts = successors(rules, |rules| rules.outer.as_ref()).map(|rules| {
            rules
                .patterns
                .matched(path.strip_prefix(&rules.folder).unwrap_or(path), is_folder)
                .map(|_| Rc::clone(rules))
        });
        verdicts.find(|verdict| !verdict.is_none()).unwrap_or(Match::None)
    }
}

/// A line of Git in the library's syntax, which has alternatives in braces and no classes.
fn as_in_git(line: &str) -> String {
    let line = CLASSES.iter().fold(line.to_owned(), |line, (class, members)| line.replace(class, members));
    let mut written = String::new();
    let mut is_escaped = false;
    for char in line.chars() {
        if !is_escaped && "{}".contains(char) {
            written.push('\\');
        }
        is_escaped = !is_escaped && char == '\\';
        written.push(char);
    }
    written
}

struct Walk {
    /// Without links, like the excluded paths.
    root: PathBuf,
    excluded: Vec<PathBuf>,
    ignored: RefCell<Vec<Ignored>>,
}

#[derive(Clone)]
struct NotIgnored<'a> {
    walk: &'a Walk,
    path: PathBuf,
    own: Option<Rc<Rules>>,
    git: Option<Rc<Rules>>,
    repository: Option<Rc<Repository>>,
    /// Git ignores this folder, and it is entered only for what is tracked in it.
    ignored_by: Option<Rc<Rules>>,
}

impl NotIgnored<'_> {
    fn enter(&self, path: PathBuf, ignored_by: Option<Rc<Rules>>) -> Result<Self> {
        let mut inner = Self { ignored_by, ..self.clone() };
        if let Some(repository) = Repository::at(&path)? {
            let mut files = repository.exclude_files.iter().rev().cloned();
            inner.git = files.try_fold(None, |outer, file| Rules::read(file, &path, outer))?;
            (inner.repository, inner.ignored_by) = (Some(Rc::new(repository)), None);
        }
        let own = Rules::read(path.join(OWN_FILE), &path, inner.own)?;
        Ok(Self { own, git: Rules::read(path.join(GIT_FILE), &path, inner.git)?, path, ..inner })
    }
}

impl Filter for NotIgnored<'_> {
    fn child(&self, name: &OsStr, is_folder: bool) -> Result<Option<Self>> {
        let path = self.path.join(name);
        if name == GIT || self.walk.excluded.contains(&path) {
            return Ok(None);
        }
        let is_tracked = || self.repository.as_ref().is_some_and(|repository| repository.tracks(&path, is_folder));
        let (ignored_by, is_sent) = match Rules::verdict(self.own.as_ref(), &path, is_folder) {
            Match::Whitelist(_) => (None, true),
            Match::Ignore(rules) => (Some(rules), false),
            Match::None => match (&self.ignored_by, Rules::verdict(self.git.as_ref(), &path, is_folder)) {
                (Some(rules), _) => (Some(Rc::clone(rules)), is_tracked()),
                (None, Match::Ignore(rules)) => (Some(rules), is_tracked()),
                (None, _) => (None, true),
            },
        };
        if let Some(rules) = ignored_by.as_ref().filter(|_| !is_sent) {
            let path = path.strip_prefix(&self.walk.root).unwrap_or(&path).to_owned();
            self.walk.ignored.borrow_mut().push(Ignored { path, by: rules.file.clone() });
            return Ok(None);
        }
        if is_folder { self.enter(path, ignored_by).map(Some) } else { Ok(Some(Self { path, ..self.clone() })) }
    }
}
