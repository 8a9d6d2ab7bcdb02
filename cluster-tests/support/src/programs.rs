//! Where cargo has put the workspace's programs.

use std::{
    env,
    path::{Path, PathBuf},
};

/// `target/<profile>` for a test, and its own directory for any other program.
pub fn directory() -> PathBuf {
    let program = env::current_exe().expect("a running process has an executable");
    directory_for(&program).to_owned()
}

/// Cargo leaves a test in `target/<profile>/build/<package>/<hash>/out`.
fn directory_for(program: &Path) -> &Path {
    match program.ancestors().collect::<Vec<_>>()[..] {
        [_, out, _, _, build, profile, ..] if out.ends_with("out") && build.ends_with("build") => profile,
        _ => program.parent().expect("an executable lies in a directory"),
    }
}
