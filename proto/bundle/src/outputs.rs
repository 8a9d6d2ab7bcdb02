//! Selects the outputs of a job. A file that is too large or unreadable does not cause the others to be lost:
//! everything that fits is kept, and the rest is reported.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::iter::repeat_n;
use std::path::{Path, PathBuf};

use crate::entry::parent;
use crate::pattern::Position;
use crate::selection::Filter;
use crate::tree::format_size;
use crate::{Kind, MAX_ENTRIES, Pattern, Result, Selection, link};

/// How many links or files a message lists at most.
const MAX_LISTED_PATHS: usize = 5;

/// What a job wants to keep.
#[derive(Clone, Copy)]
pub struct Outputs<'a> {
    /// Each pattern, and whether it is optional.
    pub patterns: &'a [(Pattern, bool)],
    pub excluded: &'a [Pattern],
    /// The limit on the total size of the files.
    pub max_bytes: u64,
}

#[derive(Debug, Default)]
pub struct SelectedOutputs {
    pub selection: Selection,
    /// Why the outputs are incomplete: a file is unreadable, or files of a required pattern are missing.
    pub missing: Option<String>,
    /// For each required pattern, whether it matched. Filled only if unmatched patterns are the sole reason for
    /// `missing`.
    pub matched: Vec<bool>,
    /// Messages about other files that were not kept.
    pub warnings: Vec<String>,
}

/// What a walk records besides the selected files.
struct WalkNotes {
    /// For each pattern, whether it has matched.
    matched: Vec<Cell<bool>>,
    /// Paths that match the beginning of a pattern and may be links to directories. The walk follows no links, so they
    /// are examined afterwards. Each has the pattern's index, and how far the pattern has matched.
    link_candidates: RefCell<Vec<(PathBuf, usize, Position)>>,
}

/// The state of adding link targets to a selection.
#[derive(Default)]
struct LinkTargets {
    /// The paths that required outputs depend on.
    required: BTreeSet<PathBuf>,
    /// The paths to add in the next walk.
    pending: BTreeSet<PathBuf>,
    /// The paths that earlier walks have added.
    added: BTreeSet<PathBuf>,
    /// For each final target, the links that resolve to it.
    aliases: BTreeMap<PathBuf, Vec<PathBuf>>,
    /// The links that are kept without their targets.
    dangling: Vec<String>,
}

impl Outputs<'_> {
    /// Selects the matching files below `root`, and the targets of matching links.
    pub fn choose(self, root: &Path) -> Result<SelectedOutputs> {
        let notes =
            WalkNotes { matched: vec![Cell::new(false); self.patterns.len()], link_candidates: RefCell::default() };
        // Try all patterns in one walk. If there are too many entries, start over with one pattern at a time.
        let all: Vec<_> = (0..self.patterns.len()).collect();
        let mut chosen = SelectedOutputs::default();
        let all_fit = self.add(&mut chosen.selection, root, &all, &notes)?;
        if !all_fit {
            chosen = self.choose_by_priority(root, all, &notes)?;
        }

        // Add the targets of links, and then drop files until the size limit is met.
        let linked_matches = self.match_through_links(root, &notes);
        let required_targets = self.add_targets(&mut chosen, root, linked_matches)?;
        self.fit(&mut chosen, &required_targets);

        if let Some(path) = &chosen.selection.denied {
            chosen.missing = Some(format!("cannot read {}: Permission denied", path.display()));
        }

        // If nothing else is wrong, report the first required pattern without a match.
        let required = || self.patterns.iter().zip(&notes.matched).filter(|((_, is_optional), _)| !is_optional);
        if chosen.missing.is_none()
            && let Some(((pattern, _), _)) = required().find(|(_, matched)| !matched.get())
        {
            // Do not reword: the state machine matches this text to recognize that unmatched patterns are the only
            // problem.
            chosen.missing = Some(format!("nothing matches `{pattern}`"));
            chosen.matched = required().map(|(_, matched)| matched.get()).collect();
        }
        Ok(chosen)
    }

    /// Adds the matches of the patterns with these indexes. Returns whether all entries fit.
    fn add(self, selection: &mut Selection, root: &Path, indexes: &[usize], notes: &WalkNotes) -> Result<bool> {
        let wanted = indexes.iter().map(|index| (*index, self.patterns[*index].0.start())).collect();
        selection.add_what_fits(
            root,
            &PatternFilter { outputs: self, wanted, excluded: self.exclusions(), path: PathBuf::new(), notes },
        )
    }

    fn exclusions(self) -> Vec<Position> {
        self.excluded.iter().map(Pattern::start).collect()
    }

    /// The fallback if there are too many entries: adds one pattern at a time, required ones first, and within each
    /// group those with the fewest matches first.
    fn choose_by_priority(self, root: &Path, indexes: Vec<usize>, notes: &WalkNotes) -> Result<SelectedOutputs> {
        let mut order = Vec::new();
        for index in indexes {
            let mut alone = Selection::default();
            self.add(&mut alone, root, &[index], notes)?;
            let (_, is_optional) = self.patterns[index];
            order.push((is_optional, alone.tree.entries().len(), index));
        }
        order.sort_unstable();

        let mut chosen = SelectedOutputs::default();
        for (is_optional, _, index) in order {
            if !self.add(&mut chosen.selection, root, &[index], notes)? {
                let pattern = &self.patterns[index].0;
                let message = format!("not all of `{pattern}` is kept: the limit is {MAX_ENTRIES} files and folders");
                chosen.note(message, is_optional);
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

    /// Finds matches behind links to directories, which the walk does not follow: `latest/*.log` matches `run7/a.log`
    /// if `latest` links to `run7`. Returns the matches' real paths and the links to them, with `true` if required.
    fn match_through_links(self, root: &Path, notes: &WalkNotes) -> BTreeMap<PathBuf, bool> {
        let mut pending = notes.link_candidates.take();
        let mut found = BTreeMap::new();

        // The number of steps is bounded, because links can form cycles.
        for _ in 0..MAX_ENTRIES {
            let Some((path, index, position)) = pending.pop() else { break };
            let Some(chain) = link::resolve(&path, &|path| kind_on_disk(root, path)) else { continue };
            if chain.iter().chain([&path]).any(|hop| self.is_excluded(hop)) {
                continue;
            }

            // On a full match, keep the target and every link on the way. An empty path is the root, which has no
            // entry.
            let (pattern, is_optional) = &self.patterns[index];
            if pattern.is_match(&position) {
                notes.matched[index].set(true);
                for hop in chain.into_iter().filter(|hop| !hop.as_os_str().is_empty()) {
                    *found.entry(hop).or_default() |= !is_optional;
                }
                continue;
            }

            // The pattern has matched only in part, so queue the children that can still match.
            for entry in fs::read_dir(root.join(&path)).into_iter().flatten().flatten() {
                let name = entry.file_name();
                let is_dir = entry.file_type().is_ok_and(|file_type| file_type.is_dir());
                let position =
                    if is_dir { pattern.step(&position, &name) } else { pattern.step_into_link(&position, &name) };
                if !position.is_dead() {
                    pending.push((path.join(name), index, position));
                }
            }
        }
        found
    }

    /// Adds the targets of all selected links, and the paths from [`Self::match_through_links`]. Returns the added
    /// paths that are required.
    fn add_targets(
        self,
        chosen: &mut SelectedOutputs,
        root: &Path,
        linked_matches: BTreeMap<PathBuf, bool>,
    ) -> Result<BTreeSet<PathBuf>> {
        let mut targets = LinkTargets::default();
        for (path, is_required) in linked_matches {
            if is_required {
                targets.required.insert(path.clone());
            }
            targets.pending.insert(path);
        }

        // A target can be a directory with more links, so repeat until nothing new is found.
        let mut followed = BTreeSet::new();
        loop {
            let links = chosen.selection.tree.links().map(Path::to_path_buf);
            let new_links: Vec<_> = links.filter(|link| followed.insert(link.clone())).collect();
            for link in new_links {
                self.follow_link(chosen, root, &link, &mut targets);
            }

            // Skip what is already selected, except for directories, which may be selected only in part.
            let mut pending = std::mem::take(&mut targets.pending);
            let selected = chosen.selection.tree.entries();
            pending.retain(|path| selected.get(&**path).is_none_or(|(meta, _)| meta.kind == Kind::Directory));
            if pending.is_empty() {
                break;
            }

            // Walk the job's directory again, selecting only the pending targets.
            targets.added.extend(pending.iter().cloned());
            let aliases = &targets.aliases;
            let filter = TargetFilter { outputs: self, all: &pending, aliases, path: PathBuf::new(), is_within: false };
            let all_fit = chosen.selection.add_what_fits(root, &filter)?;
            if !all_fit {
                let message =
                    format!("not all targets of links are kept: the limit is {MAX_ENTRIES} files and folders");
                let is_optional = targets.required.is_empty();
                chosen.note(message, is_optional);
            }
        }

        if !targets.dangling.is_empty() {
            let message = "these links are kept without their targets, which are missing, excluded or outside the job's directory";
            chosen.warnings.push(format!("{message}: {}", abbreviated_list(&targets.dangling)));
        }
        Ok(targets.required)
    }

    /// Resolves one selected link, and adds its target and any intermediate links to `targets.pending`. Reports the
    /// link instead if its target is missing or excluded.
    fn follow_link(self, chosen: &mut SelectedOutputs, root: &Path, link: &Path, targets: &mut LinkTargets) {
        // Store an absolute link into the job's directory as a relative one, or it would dangle after unpacking.
        if let Some(kind @ Kind::Link(_)) = kind_on_disk(root, link) {
            chosen.selection.tree.relink(link, kind);
        }

        // Skip a link that was added only because another path leads through it. The rest of its target is not wanted.
        let is_in_added_dir = link.ancestors().skip(1).any(|dir| targets.added.contains(dir));
        if targets.added.contains(link) && !is_in_added_dir {
            return;
        }

        // A link without its target is not the file that a required output asks for by name.
        let Some(mut chain) = link::resolve(link, &|path| kind_on_disk(root, path)) else {
            let is_link = |pattern: &Pattern| Path::new(pattern.as_str().trim_start_matches("./")) == link;
            if self.patterns.iter().any(|(pattern, is_optional)| !is_optional && is_link(pattern)) {
                let problem = "is missing, or outside the job's directory";
                chosen.note_missing(format!("the target of the link {} {problem}", link.display()));
            } else {
                targets.dangling.push(link.display().to_string());
            }
            return;
        };

        // An excluded target is an error if a required output names the link itself. It is only a warning if the link
        // is optional, or merely lies in a required directory.
        let is_required = self.is_required(link, &targets.required);
        if chain.iter().any(|hop| self.is_excluded(hop)) {
            let is_named_itself = is_required && !self.is_required(parent(link), &targets.required);
            if is_named_itself {
                chosen.note_missing(format!("the target of the link {} is excluded", link.display()));
            } else {
                targets.dangling.push(link.display().to_string());
            }
            return;
        }

        let target = chain[chain.len() - 1].clone();
        targets.aliases.entry(target).or_default().push(link.to_owned());

        // Queue the chain, except for the link itself and the directories that contain it.
        chain.retain(|hop| !hop.as_os_str().is_empty() && !link.starts_with(hop));
        if is_required {
            targets.required.extend(chain.iter().cloned());
        }
        targets.pending.extend(chain);
    }

    /// Drops files until the rest fits into `max_bytes`: optional files before required ones, and large files first.
    fn fit(self, chosen: &mut SelectedOutputs, required_targets: &BTreeSet<PathBuf>) {
        let tree = &mut chosen.selection.tree;
        if tree.bytes() <= self.max_bytes {
            return;
        }

        // Sort the files by their priority for being kept: required first, then smallest first.
        let is_optional = |path: &Path| !self.is_required(path, required_targets);
        let mut files: Vec<_> =
            tree.entries().iter().map(|(path, (meta, _))| (is_optional(path), meta.size, path.clone())).collect();
        files.sort_unstable();

        let mut remaining = self.max_bytes;
        let mut dropped_required = Vec::new();
        let mut dropped_optional = Vec::new();
        for (is_optional, size, path) in files {
            if let Some(rest) = remaining.checked_sub(size) {
                remaining = rest;
            } else {
                tree.remove(&path);
                let dropped = if is_optional { &mut dropped_optional } else { &mut dropped_required };
                dropped.push(format!("{} ({})", path.display(), format_size(size)));
            }
        }

        let describe = |mut dropped: Vec<String>| {
            dropped.reverse();
            let limit = format_size(self.max_bytes);
            format!("not kept, because outputs are limited to {limit}: {}", abbreviated_list(&dropped))
        };
        if !dropped_required.is_empty() {
            chosen.note_missing(describe(dropped_required));
        }
        if !dropped_optional.is_empty() {
            chosen.warnings.push(describe(dropped_optional));
        }
    }
}

impl SelectedOutputs {
    fn note(&mut self, message: String, is_optional: bool) {
        if is_optional {
            self.warnings.push(message);
        } else {
            self.note_missing(message);
        }
    }

    /// Records that required outputs are missing. Reasons after the first become warnings.
    fn note_missing(&mut self, message: String) {
        if self.missing.is_some() {
            self.warnings.push(message);
        } else {
            self.missing = Some(message);
        }
    }
}

fn abbreviated_list(names: &[String]) -> String {
    if names.len() <= MAX_LISTED_PATHS {
        return names.join(", ");
    }
    format!("{} and {} more", names[..MAX_LISTED_PATHS].join(", "), names.len() - MAX_LISTED_PATHS)
}

/// The kind of the file at `path`. An absolute link target below `root` is converted to a relative one.
pub(crate) fn kind_on_disk(root: &Path, path: &Path) -> Option<Kind> {
    let found = fs::symlink_metadata(root.join(path)).ok()?;
    if !found.is_symlink() {
        return if found.is_dir() { Some(Kind::Directory) } else { found.is_file().then_some(Kind::File) };
    }

    let target = fs::read_link(root.join(path)).ok()?;
    let real_root = || fs::canonicalize(root).ok().filter(|_| target.is_absolute());
    let inside = target.strip_prefix(root).ok().or_else(|| target.strip_prefix(real_root()?).ok());
    let up = repeat_n(OsStr::new(".."), parent(path).iter().count());
    let relative = inside.map(|inside| up.chain(inside).collect::<PathBuf>());
    let relative = relative.filter(|path| !path.as_os_str().is_empty());
    Some(Kind::Link(relative.unwrap_or(target)))
}

struct PatternFilter<'a> {
    outputs: Outputs<'a>,
    /// The index of each pattern, and its position at `path`.
    wanted: Vec<(usize, Position)>,
    excluded: Vec<Position>,
    path: PathBuf,
    notes: &'a WalkNotes,
}

impl PatternFilter<'_> {
    fn matches(&self) -> impl Iterator<Item = usize> {
        self.wanted
            .iter()
            .filter(|(index, position)| self.outputs.patterns[*index].0.is_match(position))
            .map(|(index, _)| *index)
    }
}

impl Filter for PatternFilter<'_> {
    const IS_LENIENT: bool = true;

    fn child(&self, name: &OsStr, is_dir: bool) -> Result<Option<Self>> {
        let Outputs { patterns, excluded: exclusions, .. } = self.outputs;
        // Advance each pattern by this name. A matching exclusion rejects the child with everything below it.
        let excluded: Vec<_> =
            exclusions.iter().zip(&self.excluded).map(|(pattern, from)| pattern.step(from, name)).collect();
        if exclusions.iter().zip(&excluded).any(|(pattern, position)| pattern.is_match(position)) {
            return Ok(None);
        }

        let wanted = self.wanted.iter().map(|(index, from)| (*index, patterns[*index].0.step(from, name))).collect();
        let child = Self { wanted, excluded, path: self.path.join(name), ..*self };

        // Anything but a directory may be a link to one. Record the patterns that have matched only in part, so that
        // `match_through_links` can continue with them.
        if !is_dir {
            for (index, from) in &self.wanted {
                let position = patterns[*index].0.step_into_link(from, name);
                if !position.is_dead() && !child.matches().any(|matching| matching == *index) {
                    self.notes.link_candidates.borrow_mut().push((child.path.clone(), *index, position));
                }
            }
        }

        // Enter a directory if any pattern can still match. Other entries need a full match.
        let is_wanted = if is_dir {
            !child.wanted.iter().all(|(_, position)| position.is_dead())
        } else {
            child.matches().next().is_some()
        };
        Ok(is_wanted.then_some(child))
    }

    fn select(&self) -> bool {
        let mut any_match = false;
        for index in self.matches() {
            self.notes.matched[index].set(true);
            any_match = true;
        }
        any_match
    }
}

/// Selects the given link targets and everything below them.
struct TargetFilter<'a> {
    outputs: Outputs<'a>,
    all: &'a BTreeSet<PathBuf>,
    /// For each target, the links that resolve to it. An exclusion may name a file by its path through such a link.
    aliases: &'a BTreeMap<PathBuf, Vec<PathBuf>>,
    path: PathBuf,
    /// Whether `path` is one of the targets, or lies below one.
    is_within: bool,
}

impl TargetFilter<'_> {
    fn is_excluded(&self, path: &Path) -> bool {
        let mut targets =
            path.ancestors().skip(1).filter_map(|dir| self.aliases.get(dir).zip(path.strip_prefix(dir).ok()));
        self.outputs.is_excluded(path)
            || targets.any(|(links, rest)| links.iter().any(|link| self.outputs.is_excluded(&link.join(rest))))
    }
}

impl Filter for TargetFilter<'_> {
    const IS_LENIENT: bool = true;

    fn child(&self, name: &OsStr, _: bool) -> Result<Option<Self>> {
        let path = self.path.join(name);
        let next = self.all.range(path.clone()..).next().filter(|next| next.starts_with(&path));
        let is_within = self.is_within || next == Some(&path);
        let is_wanted = (is_within || next.is_some()) && !self.is_excluded(&path);
        Ok(is_wanted.then_some(Self { path, is_within, ..*self }))
    }

    fn select(&self) -> bool {
        self.is_within
    }
}
