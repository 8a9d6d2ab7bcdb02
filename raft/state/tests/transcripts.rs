//! Runs the transcripts: each has comments, commands and their full outcome. `tests/scripts/README.md` lists the
//! commands. Regenerate the files with `UPDATE_GOLDENFILES=1 cargo nextest run --workspace --test core`, then review
//! the diff.

use crate::transcript;

use std::{env, fs, panic, path::Path};

/// Runs every script in `tests/scripts` on a state of its own.
#[test]
#[allow(clippy::disallowed_methods)]
fn transcripts() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut scripts: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    scripts.retain(|path| path.extension().is_none());
    scripts.sort();
    assert!(scripts.len() >= 30, "only {} scripts", scripts.len());
    // One difference is enough to catch a deliberate bug.
    let most = if env::var_os("FAILPOINTS").is_some() { 1 } else { scripts.len() };
    let failed: Vec<_> = scripts
        .iter()
        .filter(|script| {
            let run = || goldenscript::run(&mut transcript::Runner::default(), script);
            !matches!(panic::catch_unwind(run), Ok(Ok(())))
        })
        .take(most)
        .collect();
    for script in &failed {
        let error = panic::catch_unwind(|| goldenscript::run(&mut transcript::Runner::default(), script));
        eprintln!("{}: {error:?}", script.display());
    }
    assert!(failed.is_empty(), "{} of {} transcripts differ", failed.len(), scripts.len());
}
