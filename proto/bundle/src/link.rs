//! Follows a symbolic link without leaving a folder or a bundle.

use std::path::{Component, Path, PathBuf};

use crate::Kind;

/// As in Linux.
const MAX_LINKS: usize = 40;

/// What a link needs in order to lead somewhere: the links on its way, and last its target, which is empty for the top itself.
/// `None` if it leads outside or nowhere. All paths are relative to the top, and `kind_of` gets none with a link in it.
pub(crate) fn way(link: &Path, kind_of: &dyn Fn(&Path) -> Option<Kind>) -> Option<Vec<PathBuf>> {
    let mut way = Vec::new();
    let mut at = PathBuf::new();
    let mut rest = link.to_owned();
    loop {
        let mut components = rest.components();
        let Some(next) = components.next() else { break };
        let mut after = components.as_path().to_owned();
        match next {
            Component::CurDir => {}
            Component::ParentDir if at.pop() => {}
            Component::Normal(name) => match kind_of(&at.join(name))? {
                Kind::Link(target) if way.len() < MAX_LINKS => {
                    way.push(at.join(name));
                    after = target.join(after);
                }
                Kind::Link(_) => return None,
                Kind::File | Kind::Directory => at.push(name),
            },
            _ => return None,
        }
        rest = after;
    }
    way.push(at);
    Some(way)
}
