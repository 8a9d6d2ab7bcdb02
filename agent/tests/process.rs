//! Checks which input the program `hodei-agent` refuses, with which message and exit code.

use std::{
    path::Path,
    process::{Command, Output},
};

use hodei_agent::store::data_dir::DataDir;
use hodei_common::{
    role::Role,
    token::{Secret, Token},
};

pub fn token(role: Role) -> String {
    Token::new(role, [7; 32], Secret::random()).reveal()
}

fn agent(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hodei-agent"));
    command.env_clear().env("PATH", "/usr/bin:/bin").arg("--data-dir").arg(dir).args(arguments);
    command.output().unwrap()
}

fn refused(dir: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let output = agent(dir, arguments);
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(said.lines().count(), 1, "the message has one line: {said}");
    (output.status.code(), said)
}

#[test]
fn bad_input_is_refused_in_one_line_and_writes_nothing() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("agent");
    let (code, said) = refused(&dir, &[]);
    assert!(code == Some(2) && said.contains("--token"), "{said}");
    let (code, said) = refused(&dir, &["--token", "s3cr3t"]);
    assert!(code == Some(2) && said.contains("expected a token") && !said.contains("s3cr3t"), "{said}");
    let node_token = token(Role::Node);
    let (code, said) = refused(&dir, &["--token", &node_token]);
    assert!(code == Some(77) && said.contains("role node"), "{said}");
    let (code, said) = refused(&dir, &["--job-user", "no-user-of-that-name"]);
    assert!(code == Some(2) && said.contains("--job-user: user no-user-of-that-name: not known"), "{said}");
    assert!(!dir.exists(), "no files are written");
}

#[test]
fn a_directory_in_use_or_unusable_is_refused() {
    let parent = tempfile::tempdir().unwrap();
    let token = token(Role::Agent);
    let held = DataDir::open(parent.path()).unwrap();
    let (code, said) = refused(parent.path(), &["--token", &token]);
    assert!(code == Some(2) && said.contains("in use"), "{said}");
    drop(held);
    let file = parent.path().join("file");
    std::fs::write(&file, "").unwrap();
    let (code, said) = refused(&file.join("below"), &["--token", &token]);
    assert!(code == Some(2) && said.contains("data directory"), "{said}");
}

#[test]
fn usage_errors_are_exit_code_2() {
    for (flag, wrong) in [("--capacity", "0"), ("--server", "bad::addr"), ("--server", "a,b:c"), ("--gpus", "-1")] {
        let output = agent(Path::new("/nowhere"), &[&format!("{flag}={wrong}")]);
        let said = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && said.contains(flag), "{said}");
    }
}

#[test]
fn the_process_that_holds_control_groups_has_a_name_of_its_own() {
    let mut holder = Command::new(env!("CARGO_BIN_EXE_hodei-agent")).arg("hold-groups").spawn().unwrap();
    let comm = format!("/proc/{}/comm", holder.id());
    let named = (0..3_000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        std::fs::read_to_string(&comm).is_ok_and(|name| name == "hodei-jobs\n")
    });
    holder.kill().unwrap();
    holder.wait().unwrap();
    assert!(named);
}
