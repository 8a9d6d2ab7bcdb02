//! A list that a program reads is whole.

use super::{marks::Admin, *};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipe_gets_all_jobs_and_tasks() {
    let admin = Admin { started: start() };
    let lines = |line: &str| admin.ok(line).lines().count();
    let file = admin.started.root.path().join("many.toml");
    let jobs: Vec<_> = (0..120).map(|number| format!("jobs.j{number}.run = 'true'")).collect();
    std::fs::write(&file, format!("name = 'many'\n{}", jobs.join("\n"))).unwrap();
    admin.ok(&format!("pipeline submit -f {}", file.display()));

    assert_eq!([lines("job list"), lines("job list -o quiet"), lines("job list -o quiet --limit 7")], [121, 120, 7]);
    assert_eq!(admin.json("pipeline get many")["jobs"].as_array().unwrap().len(), 120);

    admin.ok("job submit --name sweep --array 1-2500 -- true");
    assert_eq!([lines("job tasks sweep"), lines("job tasks sweep -o csv")], [2_501, 2_501]);
    assert_eq!(admin.json("job tasks sweep").as_array().unwrap().len(), 2_500);
}
