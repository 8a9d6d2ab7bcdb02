//! A command that changes an object changes only what it names.

use serde_json::json;

use super::{marks::Admin, *};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_keeps_its_team_until_that_is_reset() {
    let admin = Admin { started: start() };
    admin.ok("team put web --no-members");
    admin.ok("provider add local --kind process");
    assert_eq!(admin.run("pool set p --max 2").status.code(), Some(2), "a new pool needs a provider");
    admin.ok("pool set p --provider local --team web --label a=1 --idle 5m");
    let mut expected = admin.json("pool get p");

    admin.ok("pool set p --max 2");
    expected["max"] = json!(2);
    assert_eq!(admin.json("pool get p"), expected);

    admin.ok("pool set p --no-team");
    expected["team"] = Value::Null;
    assert_eq!(admin.json("pool get p"), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_keeps_its_files_parameters_and_times() {
    let admin = Admin { started: start() };
    let write = |name: &str, text: &str| {
        let path = admin.started.root.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let with_param = write("old.yaml", "name: p\nparams: {env: {default: staging}}\njobs: {a: {run: x}}");
    let without_param = write("new.yaml", "name: p\njobs: {a: {run: x}}");
    let put = |flags: &str| {
        let schedule = admin.json(&format!("schedule put s {flags}"));
        let keys = ["cron", "timezone", "overlap", "missed", "expect_success_within_ms", "work"];
        Value::from_iter(keys.map(|key| (key, schedule[key].clone())))
    };

    let mut expected = put(&format!(
        "-f {with_param} --param env=prod --input-file {with_param} --cron @yearly --timezone Asia/Tokyo --overlap allow \
         --missed none --expect-success-within 1d"
    ));
    assert_eq!(put(&format!("-f {with_param}")), expected);

    expected["cron"] = json!("0 3 29 2 *");
    assert_eq!(put("--cron '0 3 29 2 *'"), expected);

    let refused = admin.run(&format!("schedule put s -f {without_param}"));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("`--no-param env`"), "{refused:?}");

    let reset = put("--no-param env --no-files --no-expect-success-within");
    let values = [&reset["work"]["params"], &reset["work"]["bundles"], &reset["expect_success_within_ms"]];
    assert_eq!(json!(values), json!([{}, [], null]));
}
