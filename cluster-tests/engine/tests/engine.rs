//! The test engine can be reached from its containers only, and leaves nothing behind.

use std::{
    fs,
    path::Path,
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use hodei_engine::{BRIDGE, BUSYBOX, Engine};

#[test]
#[ignore = "needs root"]
fn containers_reach_the_bridge_and_nothing_is_left() {
    let engine = Engine::start();
    let dir = engine.socket().parent().expect("it has a directory").to_owned();
    let bridge = BRIDGE.to_string();
    let mut listener = engine.on_network("busybox");
    // At the end of its input it would close its side of the connection, and the sender would exit without sending.
    listener.args(["nc", "-l", "-p", "7000"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let listener = listener.spawn().expect("nsenter runs");
    let script = format!(
        "for _ in $(busybox seq 100); do echo hello | busybox nc {bridge} 7000 && exit; sleep 0.1; done; exit 1"
    );
    // The container has no other network than the engine's bridge.
    engine.docker(&["run", "--rm", BUSYBOX, "sh", "-c", &script]);
    let heard = listener.wait_with_output().expect("it ends with the connection");
    assert_eq!(String::from_utf8_lossy(&heard.stdout), "hello\n");

    engine.docker(&["run", "--detach", BUSYBOX, "sleep", "1000"]);
    let name = dir.file_name().expect("it has a name").to_string_lossy().into_owned();
    let uses_engine = || {
        let processes = fs::read_dir("/proc").expect("there are processes").flatten();
        let groups = processes.filter_map(|process| fs::read_to_string(process.path().join("cgroup")).ok());
        groups.filter(|groups| groups.contains(&name)).count()
    };
    assert!(uses_engine() > 0, "a container runs");
    drop(engine);
    // A killed process names its deleted cgroup until the kernel has reaped it.
    let deadline = Instant::now() + Duration::from_secs(10);
    while uses_engine() > 0 {
        assert!(Instant::now() < deadline, "a process of the engine is left");
        thread::sleep(Duration::from_millis(20));
    }
    assert!(!dir.exists());
    for hierarchy in fs::read_dir("/sys/fs/cgroup").expect("there are control groups").flatten() {
        assert!(!hierarchy.path().join(&name).exists());
    }
    assert!(!Path::new("/sys/fs/cgroup").join(name).exists());
}
