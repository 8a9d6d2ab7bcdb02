//! Starts real processes and checks the state in which they start.

use std::{
    os::unix::process::ExitStatusExt as _,
    process::{self, ExitStatus},
};

use super::*;
use crate::{host::cgroup::CgroupRoot, process::start_error::StartErrorKind};

fn image(program: &str, arguments: &[&str]) -> Image {
    Image {
        program: c_string(program).unwrap(),
        arguments: [program].iter().chain(arguments).map(|text| c_string(text).unwrap()).collect(),
        environment: vec![c"PATH=/usr/bin:/bin".to_owned()],
        directory: c"/".to_owned(),
        user: None,
    }
}

fn in_group(cgroup: &Cgroup) -> SpawnOptions {
    SpawnOptions { cgroup: Some(cgroup.clone()), ..SpawnOptions::default() }
}

fn output(image: &Image, options: &SpawnOptions) -> (String, ExitStatus) {
    let result = image.spawn(options).unwrap();
    nix::fcntl::fcntl(&result.stdout, nix::fcntl::FcntlArg::F_SETFL(OFlag::empty())).unwrap();
    let out = io::read_to_string(File::from(result.stdout)).unwrap();
    (out, ExitStatus::from_raw(reap(result.pid).unwrap().0))
}

fn plain(image: &Image) -> (String, ExitStatus) {
    output(image, &SpawnOptions::default())
}

#[test]
#[ignore = "needs root"]
fn a_process_is_in_its_control_group_from_the_first_instruction() {
    for root in CgroupRoot::all_usable() {
        let name = format!("entered-{}", process::id());
        let cgroup = root.create(&name).unwrap();
        let (out, status) = output(&image("/bin/cat", &["/proc/self/cgroup"]), &in_group(&cgroup));
        let inside = out.lines().any(|line| line.ends_with(&format!("/hodei-{name}")));
        assert!(inside && status.success(), "{}: {out}", cgroup.dir().display());
        // `cgroup.kill` is newer than `clone3` into a group, and exists only with version 2.
        if cgroup.dir().join("cgroup.kill").exists() {
            assert!(clone_into(&cgroup).success());
        }
        assert!(cgroup.kill_until_empty());
        cgroup.remove();
        assert!(!cgroup.dir().exists());
    }
}

/// Creates a process inside a group, without the fallback that would hide a failure.
fn clone_into(cgroup: &Cgroup) -> ExitStatus {
    let image = image("/bin/true", &[]);
    let null = File::open("/dev/null").unwrap();
    let arguments = pointers(&image.arguments);
    let setup = ChildSetup {
        image: &image,
        arguments: &arguments,
        environment: &[ptr::null()],
        streams: [null.as_raw_fd(); 3],
        socket: None,
        failure: AtomicU64::new(0),
        limits: &[],
        oom_score: None,
        sandbox: None,
        parent: nix::unistd::getpid().as_raw(),
        ignored: ignored(),
    };
    ExitStatus::from_raw(reap(setup.clone_into(cgroup).unwrap().0).unwrap().0)
}

#[test]
fn nothing_of_the_agent_is_inherited() {
    let (out, _) = plain(&image("/bin/grep", &["-E", "Sig(Blk|Ign)", "/proc/self/status"]));
    let own_of_the_c_library = 0b11 << 31;
    for line in out.lines() {
        let signals = u64::from_str_radix(line.split_whitespace().nth(1).unwrap(), 16).unwrap();
        assert_eq!(signals & !own_of_the_c_library, 0, "{line}");
    }
    let (out, _) = plain(&image("/bin/ls", &["/proc/self/fd"]));
    assert_eq!(out, "0\n1\n2\n3\n", "the fourth is the one that lists them");
}

#[test]
fn a_failed_start_names_the_obstacle() {
    let obstacle = |image: &Image| image.spawn(&SpawnOptions::default()).unwrap_err().kind;
    assert_eq!(obstacle(&image("/no/such/program", &[])), StartErrorKind::NotFound);
    assert_eq!(obstacle(&image("/etc/passwd", &[])), StartErrorKind::NotPermitted);
    let elsewhere = Image { directory: c"/no/such/directory".to_owned(), ..image("/bin/true", &[]) };
    let why = elsewhere.spawn(&SpawnOptions::default()).unwrap_err();
    assert_eq!(
        (why.kind, why.message.as_str()),
        (StartErrorKind::NoDirectory, "working directory /no/such/directory: does not exist")
    );
}

#[test]
#[ignore = "needs root"]
fn another_user_gets_that_user_and_the_groups_given() {
    let user = Some(User { uid: 12_345, gid: 54_321, groups: vec![54_322] });
    let (out, _) = plain(&Image { user, ..image("/usr/bin/id", &[]) });
    assert_eq!(out, "uid=12345 gid=54321 groups=54321,54322\n");
}

#[test]
fn standard_input_and_oom_score_are_set() {
    let mut text = tempfile::tempfile().unwrap();
    io::Write::write_all(&mut text, b"secret\n").unwrap();
    io::Seek::rewind(&mut text).unwrap();
    let options = SpawnOptions { stdin: Some(text.into()), oom_score: Some("1000".into()), ..SpawnOptions::default() };
    let (out, _) = output(&image("/bin/cat", &["-", "/proc/self/oom_score_adj"]), &options);
    assert_eq!(out, "secret\n1000\n");
}

#[test]
fn reaping_returns_the_status_and_the_resources_used() {
    let result = image("/bin/sh", &["-c", "exit 7"]).spawn(&SpawnOptions::default()).unwrap();
    let (status, usage) = reap(result.pid).unwrap();
    assert_eq!(ExitStatus::from_raw(status).code(), Some(7));
    assert!(usage.peak_memory_kib > 0);
}
