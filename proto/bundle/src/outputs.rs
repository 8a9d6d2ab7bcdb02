//! Chooses the outputs of a job. No single file costs the others: what fits is kept, and the rest is named.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::iter::repeat_n;
use std::path::{Path, PathBuf};

use crate::entry::parent;
use crate::pattern::Position;
use crate::selection::Filter;
use crate::tree::size_text;
use crate::{Kind, MAX_ENTRIES, Pattern, Result, Selection, link};

/// The most links or files that a message names.
const MAX_NAMED: usize = 5;

/// What a job wants to keep.
#[derive(Clone, Copy)]
pub struct Outputs<'a> {
    /// Each pattern, and whether it is optional.
    pub patterns: &'a [(Pattern, bool)],
    pub excluded: &'a [Pattern],
    /// Of file contents.
    pub max_bytes: u64,
}

#[derive(Debug, Default)]
pub struct Chosen {
    pub selection: Selection,
    /// Why the outputs are not complete: a file may not be read, or a required pattern lacks files.
    pub missing: Option<String>,
    /// For each required pattern, whether it has a match. Empty unless the lack of one is all that is `missing`.
    pub found: Vec<bool>,
    /// What else is not kept.
    pub warnings: Vec<String>,
}

/// What a walk finds out beside the files.
struct Seen {
    /// For each pattern, whether it has matched.
    matched: Vec<Cell<bool>>,
    /// What a pattern would go on in, if it is a link to a folder: with the pattern's number and its position there.
    passable: RefCell<Vec<(PathBuf, usize, Position)>>,
}

impl Outputs<'_> {
    /// Finds what matches below `root`, and what its links lead to there.
    pub fn choose(self, root: &Path) -> Result<Chosen> {
        let seen = Seen { matched: vec![Cell::new(false); self.patterns.len()], passable: RefCell::default() };
        let all: Vec<_> = (0..self.patterns.len()).collect();
        let mut chosen = Chosen::default();
        if !self.add(&mut chosen.selection, root, &all, &seen)? {
            chosen = self.choose_in_turn(root, all, &seen)?;
        }
        let required_targets = self.add_targets(&mut chosen, root, self.behind_links(root, &seen))?;
        self.fit(&mut chosen, &required_targets);
        let denied =
            chosen.selection.denied.as_ref().map(|it| format!("cannot read {}: Permission denied", it.display()));
        chosen.missing = denied.or(chosen.missing);
        let required = || self.patterns.iter().zip(&seen.matched).filter(|((_, is_optional), _)| !is_optional);
        if let Some(((pattern, _), _)) = required().find(|(_, has)| !has.get()).filter(|_| chosen.missing.is_none()) {
            // The core tells by these words that nothing else is wrong.
            chosen.missing = Some(format!("nothing matches `{pattern}`"));
            chosen.found = required().map(|(_, has)| has.get()).collect();
        }
        Ok(chosen)
    }

    /// Adds what the patterns with these numbers match. Returns whether there was room for all entries.
    fn add(self, selection: &mut Selection, root: &Path, numbers: &[usize], seen: &Seen) -> Result<bool> {
        let wanted = numbers.iter().map(|number| (*number, self.patterns[*number].0.start())).collect();
        selection.add_what_fits(
            root,
            &Matching { outputs: self, wanted, excluded: self.exclusions(), path: PathBuf::new(), seen },
        )
    }

    fn exclusions(self) -> Vec<Position> {
        self.excluded.iter().map(Pattern::start).collect()
    }

    /// If there are too many entries: required patterns first, and among these the ones with few.
    fn choose_in_turn(self, root: &Path, numbers: Vec<usize>, seen: &Seen) -> Result<Chosen> {
        let mut order = Vec::new();
        for number in numbers {
            let mut alone = Selection::default();
            self.add(&mut alone, root, &[number], seen)?;
            order.push((self.patterns[number].1, alone.tree.entries().len(), number));
        }
        order.sort_unstable();
        let mut chosen = Chosen::default();
        for (is_optional, _, number) in order {
            if !self.add(&mut chosen.selection, root, &[number], seen)? {
                let pattern = &self.patterns[number].0;
                let why = format!("not all of `{pattern}` is kept: the limit is {MAX_ENTRIES} files and folders");
                chosen.note(why, is_optional);
            }
        }
        Ok(chosen)
    }

    fn is_required(self, path: &Path, targets: &BTreeSet<PathBuf>) -> bool {
        self.patterns.iter().any(|(pattern, is_optional)| !is_optional && pattern.matches(path))
            || path.ancestors().any(|path| targets.contains(path))
    }

    fn is_excluded(self, path: &Path) -> bool {
        self.excluded.iter().any(|pattern| pattern.matches(path))
    }

    /// What patterns match behind links to folders, with the links on the way, and whether it is required.
    fn behind_links(self, root: &Path, seen: &Seen) -> BTreeMap<PathBuf, bool> {
        let mut open = seen.passable.take();
        let mut found = BTreeMap::new();
        for _ in 0..MAX_ENTRIES {
            let Some((path, number, at)) = open.pop() else { break };
            let way = link::way(&path, &|path| kind_on_disk(root, path));
            let Some(way) = way.filter(|way| !way.iter().chain([&path]).any(|it| self.is_excluded(it))) else {
                continue;
            };
            let (pattern, is_optional) = &self.patterns[number];
            if pattern.is_match(&at) {
                seen.matched[number].set(true);
                for part in way.into_iter().filter(|it| !it.as_os_str().is_empty()) {
                    *found.entry(part).or_default() |= !is_optional;
                }
                continue;
            }
            for entry in fs::read_dir(root.join(&path)).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let is_folder = entry.file_type().is_ok_and(|it| it.is_dir());
                let at = if is_folder { pattern.step(&at, &name) } else { pattern.behind_link(&at, &name) };
                open.extend((!at.is_dead()).then(|| (path.join(name), number, at)));
            }
        }
        found
    }

    /// Adds what the links lead to, and `first`. Returns those of these paths that are required.
    fn add_targets(
        self,
        chosen: &mut Chosen,
        root: &Path,
        first: BTreeMap<PathBuf, bool>,
    ) -> Result<BTreeSet<PathBuf>> {
        let mut required: BTreeSet<_> = first.iter().filter(|(_, is)| **is).map(|(path, _)| path.clone()).collect();
        let mut first = first.into_keys().collect();
        let mut followed = BTreeSet::new();
        let mut lost = Vec::new();
        let mut aliases = BTreeMap::<_, Vec<_>>::new();
        let kind_of = |path: &Path| kind_on_disk(root, path);
        let mut brought = BTreeSet::new();
        loop {
            let links =
                chosen.selection.tree.entries().iter().filter(|(_, (meta, _))| matches!(meta.kind, Kind::Link(_)));
            let links: Vec<_> =
                links.map(|(path, _)| path.to_path_buf()).filter(|it| followed.insert(it.clone())).collect();
            let mut targets: BTreeSet<_> = std::mem::take(&mut first);
            for path in links {
                // An absolute link into the job's directory would lead nowhere later.
                if let Some(kind @ Kind::Link(_)) = kind_of(&path) {
                    chosen.selection.tree.relink(&path, kind);
                }
                // Of a link on the way, only what the way leads to is wanted.
                if brought.contains(&path) && !path.ancestors().skip(1).any(|it| brought.contains(it)) {
                    continue;
                }
                match link::way(&path, &kind_of) {
                    Some(way) if way.iter().any(|it| self.is_excluded(it)) => {
                        let is_named =
                            self.is_required(&path, &required) && !self.is_required(parent(&path), &required);
                        if is_named {
                            chosen.note(format!("the target of the link {} is excluded", path.display()), false);
                        } else {
                            lost.push(path.display().to_string());
                        }
                    }
                    Some(way) => {
                        aliases.entry(way[way.len() - 1].clone()).or_default().push(path.clone());
                        let new = way.into_iter().filter(|it| !it.as_os_str().is_empty() && !path.starts_with(it));
                        let new: Vec<_> = new.collect();
                        if self.is_required(&path, &required) {
                            required.extend(new.iter().cloned());
                        }
                        targets.extend(new);
                    }
                    None => lost.push(path.display().to_string()),
                }
            }
            let is_there = |path: &PathBuf| {
                chosen.selection.tree.entries().get(&**path).is_some_and(|(meta, _)| meta.kind != Kind::Directory)
            };
            targets.retain(|path| !is_there(path));
            brought.extend(targets.iter().cloned());
            if targets.is_empty() {
                break;
            }
            let filter =
                Targets { outputs: self, all: &targets, aliases: &aliases, path: PathBuf::new(), is_within: false };
            if !chosen.selection.add_what_fits(root, &filter)? {
                let why = format!("not all targets of links are kept: the limit is {MAX_ENTRIES} files and folders");
                chosen.note(why, required.is_empty());
            }
        }
        if !lost.is_empty() {
            let why = "these links are kept without their targets, which are missing, excluded or outside the job's directory";
            chosen.warnings.push(format!("{why}: {}", some_of(&lost)));
        }
        Ok(required)
    }

    /// Leaves out files until the rest fits: optional ones before required ones, and large ones first.
    fn fit(self, chosen: &mut Chosen, required_targets: &BTreeSet<PathBuf>) {
        let tree = &mut chosen.selection.tree;
        if tree.bytes() <= self.max_bytes {
            return;
        }
        let is_optional = |path: &Path| !self.is_required(path, required_targets);
        let mut files: Vec<_> =
            tree.entries().iter().map(|(path, (meta, _))| (is_optional(path), meta.size, path.clone())).collect();
        files.sort_unstable();
        let mut left = self.max_bytes;
        let mut dropped = [Vec::new(), Vec::new()];
        for (is_optional, size, path) in files {
            if let Some(rest) = left.checked_sub(size) {
                left = rest;
            } else {
                tree.remove(&path);
                dropped[usize::from(is_optional)].push(format!("{} ({})", path.display(), size_text(size)));
            }
        }
        for (is_optional, mut names) in [false, true].into_iter().zip(dropped).filter(|(_, names)| !names.is_empty()) {
            names.reverse();
            let limit = size_text(self.max_bytes);
            chosen.note(
                format!("not kept, because there is room for {limit} of outputs: {}", some_of(&names)),
                is_optional,
            );
        }
    }
}

impl Chosen {
    fn note(&mut self, why: String, is_optional: bool) {
        if is_optional || self.missing.is_some() {
            self.warnings.push(why);
        } else {
            self.missing = Some(why);
        }
    }
}

fn some_of(names: &[String]) -> String {
    let more = names.len().checked_sub(MAX_NAMED + 1).map(|more| format!(" and {} more", more + 1));
    names[..names.len().min(MAX_NAMED)].join(", ") + &more.unwrap_or_default()
}

/// The target of a link is relative if it lies below `root`.
fn kind_on_disk(root: &Path, path: &Path) -> Option<Kind> {
    let found = fs::symlink_metadata(root.join(path)).ok()?;
    if !found.is_symlink() {
        return if found.is_dir() { Some(Kind::Directory) } else { found.is_file().then_some(Kind::File) };
    }
    let target = fs::read_link(root.join(path)).ok()?;
    let real_root = || fs::canonicalize(root).ok().filter(|_| target.is_absolute());
    let inside = target.strip_prefix(root).ok().or_else(|| target.strip_prefix(real_root()?).ok());
    let up = repeat_n(OsStr::new(".."), parent(path).iter().count());
    let relative = inside.map(|inside| up.chain(inside).collect::<PathBuf>()).filter(|it| !it.as_os_str().is_empty());
    Some(Kind::Link(relative.unwrap_or(target)))
}

struct Matching<'a> {
    outputs: Outputs<'a>,
    /// The numbers of patterns, with their positions.
    wanted: Vec<(usize, Position)>,
    excluded: Vec<Position>,
    path: PathBuf,
    seen: &'a Seen,
}

impl Matching<'_> {
    fn matches(&self) -> impl Iterator<Item = usize> {
        self.wanted
            .iter()
            .filter(|(number, at)| self.outputs.patterns[*number].0.is_match(at))
            .map(|(number, _)| *number)
    }
}

impl Filter for Matching<'_> {
    const IS_LENIENT: bool = true;

    fn child(&self, name: &OsStr, is_folder: bool) -> Result<Option<Self>> {
        let Outputs { patterns, excluded: exclusions, .. } = self.outputs;
        let excluded: Vec<_> = exclusions.iter().zip(&self.excluded).map(|(it, from)| it.step(from, name)).collect();
        if exclusions.iter().zip(&excluded).any(|(pattern, at)| pattern.is_match(at)) {
            return Ok(None);
        }
        let wanted = self.wanted.iter().map(|(number, from)| (*number, patterns[*number].0.step(from, name))).collect();
        let child = Self { wanted, excluded, path: self.path.join(name), ..*self };
        for (number, from) in self.wanted.iter().filter(|_| !is_folder) {
            let at = patterns[*number].0.behind_link(from, name);
            if !at.is_dead() && !child.matches().any(|it| it == *number) {
                self.seen.passable.borrow_mut().push((child.path.clone(), *number, at));
            }
        }
        let is_wanted =
            if is_folder { !child.wanted.iter().all(|(_, at)| at.is_dead()) } else { child.matches().next().is_some() };
        Ok(is_wanted.then_some(child))
    }

    fn take(&self) -> bool {
        self.matches().inspect(|number| self.seen.matched[*number].set(true)).count() > 0
    }
}

/// These paths, with all that is below them.
struct Targets<'a> {
    outputs: Outputs<'a>,
    all: &'a BTreeSet<PathBuf>,
    /// The links that lead to each. An exclusion may name a path through them.
    aliases: &'a BTreeMap<PathBuf, Vec<PathBuf>>,
    path: PathBuf,
    is_within: bool,
}

impl Targets<'_> {
    fn is_excluded(&self, path: &Path) -> bool {
        let mut targets =
            path.ancestors().skip(1).filter_map(|it| self.aliases.get(it).zip(path.strip_prefix(it).ok()));
        self.outputs.is_excluded(path)
            || targets.any(|(links, rest)| links.iter().any(|link| self.outputs.is_excluded(&link.join(rest))))
    }
}

impl Filter for Targets<'_> {
    const IS_LENIENT: bool = true;

    fn child(&self, name: &OsStr, _: bool) -> Result<Option<Self>> {
        let path = self.path.join(name);
        let next = self.all.range(path.clone()..).next().filter(|next| next.starts_with(&path));
        let is_within = self.is_within || next == Some(&path);
        let is_wanted = (is_within || next.is_some()) && !self.is_excluded(&path);
        Ok(is_wanted.then_some(Self { path, is_within, ..*self }))
    }

    fn take(&self) -> bool {
        self.is_within
    }
}
