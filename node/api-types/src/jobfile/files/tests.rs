use hodei_proto::v1;
use hodei_state::command::{Command, Submission, SubmitWithOptions};

use crate::{
    convert::{
        files::{hex, keep_submitted},
        submissions::{check_immutable_fields, features, submission},
    },
    jobfile,
};

const JOB: &str = "0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b";
const EARLIER: &str = "0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a00";

fn spec(keys: &str) -> Result<v1::JobSpec, String> {
    let file = jobfile::parse(&format!("run = 'x'\n{}", keys.replace("EARLIER", EARLIER)));
    Ok(file.map_err(|bad| bad.to_string())?.into_spec())
}

fn submit(spec: v1::JobSpec) -> Result<Submission, String> {
    let job = Some(v1::QueueJobRequest { id: JOB.into(), spec: Some(spec), ..v1::QueueJobRequest::default() });
    submission(v1::SubmitJobRequest { job, ..v1::SubmitJobRequest::default() }, None).map_err(|bad| bad.to_string())
}

fn command(keys: &str) -> Box<SubmitWithOptions> {
    match submit(spec(keys).unwrap()).unwrap().into_command() {
        Command::SubmitWithOptions(command) => command,
        other => panic!("{other:?}"),
    }
}

#[test]
fn all_formats_and_spellings_mean_the_same() {
    let toml = spec("inputs = [{job = 'a', optional = false}]\noutputs = [{path = 'dist/*'}]").unwrap();
    for text in [
        "run = 'x'\ninputs = 'a'\noutputs = ['dist/*']",
        "run: x\ninputs:\n  - job: a\noutputs: dist/*\n",
        r#"{"run": "x", "inputs": {"job": "a", "path": null, "to": null}, "outputs": ["dist/*"], "bundles": []}"#,
    ] {
        assert_eq!(jobfile::parse(text).unwrap().into_spec(), toml, "{text}");
    }
    assert_eq!(features(&toml), ["files"]);
    assert_eq!(spec("inputs = []\noutputs = []\nbundles = []").unwrap().files, None);
}

#[test]
fn mistakes_name_their_field() {
    let nine: Vec<_> = (0..9).map(|byte| hex(&[byte; 32])).collect();
    let long: Vec<_> = (0..11).map(|number| format!("{number}{}", "x".repeat(200))).collect();
    for (keys, expected) in [
        ("outputs = ['a', '../b']", "outputs[1].path: expected a pattern"),
        ("outputs = ['/etc/passwd']", "outputs[0].path: expected a pattern"),
        ("outputs = ['']", "outputs[0].path: expected a pattern"),
        ("outputs = [{pth = 'a'}]", "outputs[0].pth: unknown field"),
        ("outputs = [{path = 'a', optional = 'maybe'}]", "outputs[0].optional: expected true or false"),
        (&format!("outputs = {long:?}"), "outputs: expected at most 2 KiB of patterns"),
        ("inputs = [{path = 'a'}]", "inputs[0].job: missing field"),
        ("inputs = 'build'", "inputs[0].job: expected a UUID"),
        ("inputs = [{job = 'EARLIER', path = ''}]", "inputs[0].path: expected a pattern"),
        ("inputs = [{job = 'EARLIER', to = 'a/../..'}]", "inputs[0].to: expected a relative folder"),
        ("inputs = [{job = 'EARLIER', to = '/a'}]", "inputs[0].to: expected a relative folder"),
        ("bundles = 'abc'", "bundles[0]: expected the digest of an upload"),
        (&format!("bundles = {nine:?}"), "bundles: expected at most 8"),
        ("inputs = 'EARLIER'\nworking_directory = '/srv'", "working_directory: expected none"),
    ] {
        let error = spec(keys).and_then(submit).unwrap_err();
        assert!(error.starts_with(expected), "{keys}: {error}");
    }
}

#[test]
fn an_input_is_a_dependency() {
    let command = command("inputs = [{job = 'EARLIER', to = './debs//'}, 'EARLIER']\nif = 'failure'");
    let needs = command.extensions.get(SubmitWithOptions::NEEDS).unwrap().unwrap();
    assert_eq!((needs.jobs, needs.when), (vec![EARLIER.parse().unwrap()], hodei_state::dependencies::RunWhen::Failure));
    assert_eq!(command.extensions.get(SubmitWithOptions::FILES).unwrap().unwrap().inputs[0].to, "debs");
}

#[test]
fn only_files_change_the_digest_and_the_level() {
    assert_ne!(command("outputs = 'a'").job.digest, command("outputs = 'b'").job.digest);
    assert_eq!(Command::SubmitWithOptions(command("outputs = 'a'")).feature_level(), hodei_state::files::FILES_LEVEL);
    let plain = spec("outputs = []").unwrap();
    let Command::SubmitJob(submitted) = submit(plain.clone()).unwrap().into_command() else {
        panic!("it has no files")
    };
    assert_eq!(submitted.digest, crate::convert::from_proto::digest(&plain));
}

#[test]
fn a_new_spec_keeps_the_files() {
    let kept = || submit(spec("outputs = 'a'").unwrap()).unwrap().files;
    let start = |keys: &str, kept| {
        let mut new = spec(keys).unwrap();
        keep_submitted(&mut new, kept).map(|()| new.files.is_some()).map_err(|bad| bad.field)
    };
    assert_eq!([start("", kept()), start("outputs = 'a'", kept()), start("", None)], [Ok(true), Ok(true), Ok(false)]);
    assert_eq!(
        [start("outputs = 'b'", kept()), start("outputs = 'a'", None)],
        [Err("spec".into()), Err("spec".into())]
    );
    assert_eq!(start("working_directory = '/srv'", kept()), Ok(true));
}

#[test]
fn outputs_of_a_named_directory_need_upgraded_nodes_and_agents() {
    use hodei_state::{agent, files::EXTERNAL_OUTPUTS_LEVEL};

    let external = command("outputs = 'a'\nworking_directory = '/srv'");
    assert_eq!(external.job.spec.extras.as_ref().unwrap().constraints, [agent::at_least(agent::EXTERNAL_OUTPUTS)]);
    assert_eq!(Command::SubmitWithOptions(external).feature_level(), EXTERNAL_OUTPUTS_LEVEL);
    assert_eq!(Command::SubmitWithOptions(command("outputs = 'a'")).feature_level(), 4);
}

#[test]
fn a_checkpoint_is_a_subdirectory_that_old_nodes_cannot_ignore() {
    let spec = spec("checkpoint = './runs//ckpt/'").unwrap();
    assert_eq!(features(&spec), ["files", "checkpoint"]);

    let submission = submit(spec).unwrap();
    let options = submission.checkpoint.clone().unwrap();
    assert_eq!((options.directory.as_str(), options.interval_ms), ("runs/ckpt", 600_000));
    assert_eq!(submission.into_command().feature_level(), 7);
}

#[test]
fn several_directories_and_the_whole_directory_need_the_newest_nodes() {
    for (value, directories) in [("['a', './b/', 'a']", &["a", "b"][..]), ("'./'", &["."]), ("['a', '.']", &["."])] {
        let spec = spec(&format!("checkpoint = {value}")).unwrap();
        assert_eq!(features(&spec), ["files", "checkpoint", "checkpoint_directories"]);

        let submission = submit(spec).unwrap();
        assert_eq!(submission.checkpoint.as_ref().unwrap().directories(), directories);
        assert_eq!(submission.into_command().feature_level(), 8);
    }
}

#[test]
fn a_bad_checkpoint_names_its_field() {
    let field = |keys: &str| spec(keys).and_then(submit).unwrap_err().split(':').next().unwrap().to_owned();
    for directory in ["", "/data", "~/ckpt", "a/../..", "ckpt/*", "$HOME/ckpt", &"a".repeat(256)] {
        assert_eq!(field(&format!("checkpoint = '{directory}'")), "checkpoint", "{directory}");
    }
    for (key, value) in
        [("checkpoint_every", "9s"), ("checkpoint_every", "0s"), ("warm", "a"), ("working_directory", "/srv")]
    {
        assert_eq!(field(&format!("checkpoint = 'ckpt'\n{key} = '{value}'")), key);
    }
    assert_eq!(field("checkpoint_every = '1m'"), "checkpoint_every");
}

#[test]
fn a_new_spec_keeps_the_checkpoint() {
    let old = submit(spec("checkpoint = 'ckpt'").unwrap()).unwrap();
    let start = |keys| check_immutable_fields(&mut spec(keys).unwrap(), old.clone()).map_err(|bad| bad.field);
    assert_eq!([start(""), start("checkpoint = 'ckpt/'")], [Ok(()), Ok(())]);
    assert_eq!(start("checkpoint = 'other'"), Err("spec.checkpoint".into()));
    assert_eq!(start("working_directory = '/srv'"), Err("working_directory".into()));
}
