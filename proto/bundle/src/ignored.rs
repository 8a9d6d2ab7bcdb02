//! Selects a directory's content as Git would: files that are tracked or not ignored. `.hodeiignore` overrides both.
//!
//! Git's rules count only in a checkout, and stop at a nested repository, which has its own. The rules of `.hodeiignore`
//! apply everywhere.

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

const HODEIIGNORE: &str = ".hodeiignore";
const GITIGNORE: &str = ".gitignore";
/// The POSIX character classes of Git's patterns, each with its expansion.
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
    /// Adds a directory's content, except for `.git` and ignored or excluded paths. Inside a repository, the ignore
    /// files of parent directories apply too, but cannot exclude `dir` itself.
    pub fn add_contents(&mut self, dir: &Path) -> Result<()> {
        let root = fs::canonicalize(dir).map_err(|error| Error::file("open the folder", dir, error))?;
        let levels = root.ancestors().position(|dir| dir.join(GIT).exists()).unwrap_or(0) + 1;
        let walk = Walk { root, excluded: self.excluded.clone(), ignored: RefCell::default() };

        // Collect the rules from the top of the repository down to the directory.
        let mut filter = NotIgnored {
            walk: &walk,
            path: PathBuf::new(),
            hodei: None,
            git: None,
            repository: None,
            ignored_by: None,
        };
        for dir in walk.root.ancestors().take(levels).collect::<Vec<_>>().into_iter().rev() {
            filter = filter.enter(dir.to_owned(), None)?;
        }

        self.add_below(dir, &filter)?;
        self.ignored.extend(walk.ignored.take());
        self.ignored.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(())
    }

    /// Later calls of [`Self::add_contents`] leave this file or directory out. It need not exist.
    pub fn exclude(&mut self, path: &Path) {
        self.excluded.extend(fs::canonicalize(path));
    }

    /// The paths that ignore rules have left out. The content of an ignored directory is not listed.
    pub fn ignored(&self) -> &[Ignored] {
        &self.ignored
    }
}

/// The rules of one ignore file. They take precedence over `outer`.
struct Rules {
    file: PathBuf,
    /// The directory that the patterns are relative to.
    dir: PathBuf,
    patterns: Gitignore,
    outer: Option<Rc<Rules>>,
}

impl Rules {
    fn read(file: PathBuf, dir: &Path, outer: Option<Rc<Self>>) -> Result<Option<Rc<Self>>> {
        // Like Git, do not follow a `.gitignore` that is a symbolic link.
        if !file.is_file() || (file.ends_with(GITIGNORE) && file.is_symlink() && file.parent() == Some(dir)) {
            return Ok(outer);
        }

        let bytes = fs::read(&file).map_err(|error| Error::file("read", &file, error))?;
        let mut builder = GitignoreBuilder::new(".");
        let is_hodeiignore = file.ends_with(HODEIIGNORE);
        for (number, line) in String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').lines().enumerate() {
            let pattern = if is_hodeiignore { line.to_owned() } else { translate_git_pattern(line) };
            // Git skips invalid lines. In `.hodeiignore` they are errors, because skipping one could upload files that
            // the user meant to exclude.
            if let Err(error) = builder.add_line(None, &pattern)
                && is_hodeiignore
            {
                return Err(Error::Invalid(format!("{}, line {}: {error}", file.display(), number + 1)));
            }
        }

        let patterns = builder.build().map_err(|error| Error::Invalid(format!("{}: {error}", file.display())))?;
        Ok(Some(Rc::new(Self { file, dir: dir.to_owned(), patterns, outer })))
    }

    /// The verdict of the innermost ignore file that has a matching rule, together with that file's rules.
    fn verdict(rules: Option<&Rc<Self>>, path: &Path, is_dir: bool) -> Match<Rc<Self>> {
        let mut verdicts = successors(rules, |rules| rules.outer.as_ref()).map(|rules| {
            rules.patterns.matched(path.strip_prefix(&rules.dir).unwrap_or(path), is_dir).map(|_| Rc::clone(rules))
        });
        verdicts.find(|verdict| !verdict.is_none()).unwrap_or(Match::None)
    }
}

/// Translates a `.gitignore` line for the `ignore` crate, which treats braces as alternatives and has no POSIX classes.
fn translate_git_pattern(line: &str) -> String {
    let line = CLASSES.iter().fold(line.to_owned(), |line, (class, members)| line.replace(class, members));

    let mut translated = String::new();
    let mut is_escaped = false;
    for char in line.chars() {
        if !is_escaped && "{}".contains(char) {
            translated.push('\\');
        }
        is_escaped = !is_escaped && char == '\\';
        translated.push(char);
    }
    translated
}

struct Walk {
    /// The directory to walk. The path is canonical, so that it can be compared with the excluded paths.
    root: PathBuf,
    excluded: Vec<PathBuf>,
    ignored: RefCell<Vec<Ignored>>,
}

#[derive(Clone)]
struct NotIgnored<'a> {
    walk: &'a Walk,
    path: PathBuf,
    hodei: Option<Rc<Rules>>,
    git: Option<Rc<Rules>>,
    repository: Option<Rc<Repository>>,
    /// The rules by which Git ignores this directory, if any. The walk then takes only its tracked files.
    ignored_by: Option<Rc<Rules>>,
}

impl NotIgnored<'_> {
    fn enter(&self, path: PathBuf, ignored_by: Option<Rc<Rules>>) -> Result<Self> {
        let mut inner = Self { ignored_by, ..self.clone() };
        if let Some(repository) = Repository::at(&path)? {
            let mut files = repository.exclude_files.iter().rev().cloned();
            inner.git = files.try_fold(None, |outer, file| Rules::read(file, &path, outer))?;
            inner.repository = Some(Rc::new(repository));
            inner.ignored_by = None;
        }

        if inner.repository.is_some() {
            inner.git = Rules::read(path.join(GITIGNORE), &path, inner.git)?;
        }

        let hodei = Rules::read(path.join(HODEIIGNORE), &path, inner.hodei)?;
        Ok(Self { path, hodei, ..inner })
    }
}

impl Filter for NotIgnored<'_> {
    fn child(&self, name: &OsStr, is_dir: bool) -> Result<Option<Self>> {
        let path = self.path.join(name);
        if name == GIT || self.walk.excluded.contains(&path) {
            return Ok(None);
        }

        // `.hodeiignore` decides first. Otherwise Git's rules apply, but they never exclude a tracked path.
        // So a path can be both ignored and sent. In such a directory, the children inherit `ignored_by`.
        let is_tracked = || self.repository.as_ref().is_some_and(|repository| repository.tracks(&path, is_dir));
        let (ignored_by, is_sent) = match Rules::verdict(self.hodei.as_ref(), &path, is_dir) {
            Match::Whitelist(_) => (None, true),
            Match::Ignore(rules) => (Some(rules), false),
            Match::None => match (&self.ignored_by, Rules::verdict(self.git.as_ref(), &path, is_dir)) {
                (Some(rules), _) => (Some(Rc::clone(rules)), is_tracked()),
                (None, Match::Ignore(rules)) => (Some(rules), is_tracked()),
                (None, _) => (None, true),
            },
        };

        if !is_sent && let Some(rules) = &ignored_by {
            let path = path.strip_prefix(&self.walk.root).unwrap_or(&path).to_owned();
            self.walk.ignored.borrow_mut().push(Ignored { path, rule_file: rules.file.clone() });
            return Ok(None);
        }

        if is_dir { self.enter(path, ignored_by).map(Some) } else { Ok(Some(Self { path, ..self.clone() })) }
    }
}
