//! Generates the list of dashboard files that are embedded in the binary. No JavaScript tools are needed.

use std::{
    borrow::Cow,
    env, fs,
    io::Write as _,
    path::{Path, PathBuf},
};

/// The extensions of files that a browser loads. Other files in the directory are only for development.
const EXTENSIONS: [&str; 7] = ["html", "js", "css", "svg", "ico", "png", "woff2"];

const INDEX: &str = "index.html";

fn main() -> std::io::Result<()> {
    let page = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default()).join("../page");
    let mut files = Vec::new();
    find(&page, &mut files)?;
    files.sort();
    let names: Vec<_> = files.iter().map(|file| file.strip_prefix(&page).unwrap_or(file).to_string_lossy()).collect();

    let dir = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let mut out = fs::File::create(dir.join("page.rs"))?;
    writeln!(out, "&[")?;
    for (name, file) in names.iter().zip(&files) {
        let index = dir.join(INDEX);
        let file = if name == INDEX { &index } else { file };
        writeln!(out, "({name:?}, include_bytes!({:?})),", file.to_string_lossy())?;
    }
    writeln!(out, "]")?;

    fs::write(dir.join(INDEX), with_preloads(&fs::read_to_string(page.join(INDEX))?, &names))
}

/// Adds a preload link for each JavaScript module, so that the browser fetches them in parallel instead of following
/// the imports one by one.
fn with_preloads(index: &str, names: &[Cow<'_, str>]) -> String {
    let modules = names.iter().filter(|name| name.ends_with(".js"));
    let links: String = modules.map(|name| format!("<link rel=\"modulepreload\" href=\"{name}\" />\n")).collect();
    index.replacen("</head>", &format!("{links}</head>"), 1)
}

fn find(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            find(&path, files)?;
        } else if path.extension().is_some_and(|kind| EXTENSIONS.iter().any(|known| kind == *known)) {
            println!("cargo::rerun-if-changed={}", path.display());
            files.push(path);
        }
    }
    println!("cargo::rerun-if-changed={}", dir.display());
    Ok(())
}
