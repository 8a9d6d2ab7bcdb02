//! Finds cycles among the top-level modules of a crate, from its source text.
//!
//! Every path that reaches the crate root through `crate::` or `super::` is an import, also in an expression or a macro.
//! A name that the root imports counts for the module that it comes from. The root's own items, method calls and
//! modules with a `#[path]` do not count.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fs,
    path::{Path, PathBuf},
};

/// For each module, the modules that it imports, each with the files and names that do so.
pub type Imports = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// The `lib.rs` and `main.rs` of the workspace's default members.
pub fn product_roots(workspace: &Path) -> Vec<PathBuf> {
    let manifest = fs::read_to_string(workspace.join("Cargo.toml")).unwrap();
    let list = manifest.split_once("default-members = [").unwrap().1.split_once(']').unwrap().0;
    let members = list.split('"').skip(1).step_by(2);
    let roots = members.flat_map(|member| ["src/lib.rs", "src/main.rs"].map(|file| workspace.join(member).join(file)));
    roots.filter(|root| root.exists()).collect()
}

pub fn of_crate(root: &Path, with_tests: bool) -> Imports {
    let mut scan = Scan { src: root.parent().unwrap().to_owned(), with_tests, ..Scan::default() };
    scan.file(Path::new(root.file_name().unwrap()), &[]);
    let mut imports = Imports::new();
    for (from, path, file) in &scan.uses {
        let origin = scan.origins.get(&path[0]).filter(|_| !scan.modules.contains(&path[0])).unwrap_or(&path[0]);
        for to in scan.modules.iter().filter(|to| *to != from && (*to == origin || origin == "*")) {
            let places = imports.entry(from.clone()).or_default().entry(to.clone()).or_default();
            places.insert(format!("{}: {}", file.display(), path.join("::")));
        }
    }
    imports
}

/// A shortest cycle, with a line for each of its imports.
pub fn cycle(imports: &Imports) -> Option<String> {
    let mut open: VecDeque<_> = imports.keys().map(|module| vec![module.as_str()]).collect();
    let mut seen = BTreeSet::new();
    while let Some(chain) = open.pop_front() {
        for next in imports.get(chain[chain.len() - 1]).into_iter().flat_map(BTreeMap::keys) {
            let chain = [&chain[..], &[next.as_str()]].concat();
            if next == chain[0] {
                let places = chain.windows(2).map(|pair| imports[pair[0]][pair[1]].first().unwrap());
                return Some(places.fold(chain.join(" -> "), |text, place| text + "\n  " + place));
            }
            if seen.insert((chain[0], next)) {
                open.push_back(chain);
            }
        }
    }
    None
}

#[derive(Default)]
struct Scan {
    src: PathBuf,
    with_tests: bool,
    modules: BTreeSet<String>,
    /// Where each name comes from that the root imports.
    origins: BTreeMap<String, String>,
    /// The importing module, the path from the root, and the file.
    uses: Vec<(String, Vec<String>, PathBuf)>,
}

impl Scan {
    fn file(&mut self, file: &Path, module: &[&str]) {
        let text = fs::read_to_string(self.src.join(file)).unwrap_or_else(|error| panic!("{file:?}: {error}"));
        self.items(&tokens(&text), file, module);
    }

    fn items<'a>(&mut self, mut rest: &'a [&'a str], file: &Path, module: &[&'a str]) {
        loop {
            rest = match rest {
                [] => return,
                ["#", "[", "path", ..] => &rest[item_len(rest)..],
                ["#", "[", "cfg", "(", "test", ..] if !self.with_tests => &rest[item_len(rest)..],
                ["mod", name, ";" | "{", ..] => {
                    let (inner, end) = ([module, &[*name]].concat(), item_len(rest));
                    self.modules.insert(inner[0].to_owned());
                    let path = PathBuf::from(inner.join("/"));
                    match rest[2] {
                        "{" => self.items(&rest[3..end - 1], file, &inner),
                        _ if self.src.join(&path).join("mod.rs").exists() => self.file(&path.join("mod.rs"), &inner),
                        _ => self.file(&path.with_extension("rs"), &inner),
                    }
                    &rest[end..]
                }
                ["use", tree @ ..] if module.is_empty() => paths(tree, Vec::new(), &mut |path, name| {
                    assert_ne!(name, "*", "{:?}: a glob in the crate root hides where names come from", self.src);
                    self.origins.insert(name.to_owned(), path[0].to_owned());
                }),
                ["crate" | "super", "::", ..] if !module.is_empty() => paths(rest, module.to_vec(), &mut |path, _| {
                    let path = path.iter().map(|&name| name.to_owned()).collect();
                    self.uses.push((module[0].to_owned(), path, file.to_owned()));
                }),
                [_, rest @ ..] => rest,
            };
        }
    }
}

/// Expands a tree such as `super::{a::B, c as d}` from `path`, and reports each path with the name that it binds.
/// Returns the tokens behind the tree.
fn paths<'a>(mut rest: &'a [&'a str], mut path: Vec<&'a str>, found: &mut dyn FnMut(&[&str], &str)) -> &'a [&'a str] {
    match rest[0] {
        "{" => {
            while matches!(rest, ["{" | ",", next, ..] if *next != "}") {
                rest = paths(&rest[1..], path.clone(), found);
            }
            return &rest[if rest[0] == "}" { 1 } else { 2 }..];
        }
        "crate" => path.clear(),
        "super" => path.truncate(path.len() - 1),
        "self" => {}
        name => path.push(name),
    }
    let (name, rest) = match &rest[1..] {
        ["::", rest @ ..] => return paths(rest, path, found),
        ["as", name, rest @ ..] => (name, rest),
        rest => (path.last().unwrap(), rest),
    };
    found(&path, name);
    rest
}

/// The number of tokens of the first item, field or statement.
fn item_len(tokens: &[&str]) -> usize {
    let (mut depth, mut may_have_generics) = (0, false);
    for (at, &token) in tokens.iter().enumerate() {
        depth += i32::from(matches!(token, "{" | "(" | "[")) - i32::from(matches!(token, "}" | ")" | "]"));
        may_have_generics |= matches!(token, "fn" | "impl");
        if depth <= 0 && (matches!(token, ";" | "}") || (token == "," && !may_have_generics)) {
            return at + 1;
        }
    }
    tokens.len()
}

/// Words, literals, `::` and other punctuation, without comments.
fn tokens(mut text: &str) -> Vec<&str> {
    let mut found = Vec::new();
    while let Some(first) = text.chars().next() {
        let through = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
        let word = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
        let quote = text.len() - text[word..].trim_start_matches('#').len();
        let len = match text.as_bytes() {
            [b'/', b'/', ..] => through(2, "\n"),
            [b'/', b'*', ..] => through(2, "*/"),
            [b':', b':', ..] => 2,
            [b'\'', b'\\', ..] => through(3, "'"),
            [b'\'', _, b'\'', ..] => 3,
            bytes @ [b'"', ..] => {
                let mut at = 1;
                while bytes[at] != b'"' {
                    at += 1 + usize::from(bytes[at] == b'\\');
                }
                at + 1
            }
            _ if matches!(&text[..word], "r" | "br" | "cr") && text[quote..].starts_with('"') => {
                through(quote + 1, &format!("\"{}", &text[word..quote]))
            }
            _ => word.max(first.len_utf8()),
        };
        if !first.is_whitespace() && first != '/' {
            found.push(&text[..len]);
        }
        text = &text[len..];
    }
    found
}
