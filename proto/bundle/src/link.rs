//! Follows a symbolic link without leaving a directory or a bundle.

use std::path::{Component, Path, PathBuf};

use crate::Kind;

/// How many links one resolution may follow, as in Linux.
const MAX_LINKS: usize = 40;

/// Resolves a link to its *chain*: every link that is followed, and then the final target, which is empty for the root.
/// Returns `None` if the link dangles or leaves the root.
///
/// All paths are relative to the root. `kind_of` is only called for paths whose parent contains no links.
pub(crate) fn resolve(link: &Path, kind_of: &dyn Fn(&Path) -> Option<Kind>) -> Option<Vec<PathBuf>> {
    let mut chain = Vec::new();
    let mut resolved = PathBuf::new();
    let mut rest = link.to_owned();

    // Move one component at a time from `rest` to `resolved`. A link instead prepends its target to `rest`.
    loop {
        let mut components = rest.components();
        let Some(next) = components.next() else { break };
        let mut after = components.as_path().to_owned();

        match next {
            Component::CurDir => {}
            // The root has no parent, so a `..` above the root returns `None`.
            Component::ParentDir => resolved = resolved.parent()?.to_owned(),
            Component::Normal(name) => match kind_of(&resolved.join(name))? {
                Kind::Link(target) if chain.len() < MAX_LINKS => {
                    chain.push(resolved.join(name));
                    after = target.join(after);
                }
                Kind::Link(_) => return None,
                Kind::File | Kind::Directory => resolved.push(name),
            },
            Component::RootDir | Component::Prefix(_) => return None,
        }
        rest = after;
    }

    chain.push(resolved);
    Some(chain)
}
