mod recorded;

use hodei_api_types::jobfile::RunIf;
use hodei_proto::v1::{Capacity, JobSpec, Worker};
use hodei_slurm::batch::{AGENT_VERSION, Batch, VARIABLE};
use hodei_state::{captured, notification::NotifyOn};
use prost::Message as _;
use uuid::Uuid;

use super::{placement::Fleet, submission::validated_request, *};
use crate::commands::job::submission::here::Environment;

fn worker(hostname: &str, labels: &[(&str, &str)]) -> Worker {
    let capacity = Some(Capacity { cpu_millis: 64_000, memory_mb: 1 << 20, gpu: 8, ..Capacity::default() });
    let version = AGENT_VERSION.to_string();
    let all = [("hodei.agent", version.as_str())].into_iter().chain(labels.iter().copied());
    let labels = all.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    Worker { hostname: hostname.to_owned(), labels, capacity, ..Worker::default() }
}

fn fleet() -> Fleet {
    let workers = vec![
        worker(
            "gpu01.lab",
            &[("partition", "gpu"), ("hodei.gpu", "NVIDIA A100-SXM4-80GB"), ("zone", "a"), ("ssd", "")],
        ),
        worker("gpu02", &[("hodei.gpu", "NVIDIA GeForce RTX 2080 Ti"), ("hodei.isolate", "true"), ("ib", "")]),
        worker("gpu03", &[("hodei.gpu", "NVIDIA A100-SXM4-80GB + NVIDIA L40")]),
    ];
    Fleet { workers, feature_level: 6, ..Fleet::default() }
}

/// The job and the warnings for the lines behind `#!`. Words of `flags` that begin with a capital letter are variables.
fn translate_for(fleet: &Fleet, lines: &str, flags: &str) -> Result<(JobSpec, Vec<String>), Failure> {
    let (variables, words): (Vec<_>, Vec<_>) =
        flags.split_whitespace().map(str::to_owned).partition(|word| word.starts_with(char::is_uppercase));
    let variables = variables.iter().filter_map(|pair| pair.split_once('='));
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let text = format!("#!/bin/bash\n{lines}\n");
    let script = Script { text, source: "a.sh".into(), name: "a.sh".into(), arguments: Vec::new() };
    let (settings, mut warnings) =
        Settings::merge(&script, &variables, Flags::parse(Command::Sbatch, &words, "flags")?.0)?;
    let submitter = Submitter { directory: "/lab".into(), user: "ana".into(), variables, ..Submitter::default() };
    let mut request = Request::new(&settings, &script.name, &submitter, &mut warnings)?;
    let launch = Launch::new(&settings, script, &request)?;
    fleet.place(&mut request, &settings, &mut warnings)?;
    request.capture(Environment::default());
    launch.add_to(&mut request, &settings, fleet, &mut warnings)?;
    Ok((validated_request(Uuid::now_v7().to_string(), request.file, false)?.job.unwrap().spec.unwrap(), warnings))
}

fn translate(lines: &str, flags: &str) -> Result<(JobSpec, Vec<String>), Failure> {
    translate_for(&fleet(), lines, flags)
}

fn spec(directive: &str, flags: &str) -> JobSpec {
    translate(&format!("#SBATCH {directive}"), flags).unwrap().0
}

#[test]
fn directives_are_read_as_people_write_them() {
    for directive in
        ["-J a", "-Ja", "--job-name=a", "--job-name a", "--job a # b", "--ti=1 -Ja", "\t-J 'a'#b", "-J b -c 2 -J \"a\""]
    {
        assert_eq!(spec(directive, "").name, "a", "{directive}");
    }
    assert_eq!(spec(r#"-J "a #b"\#"#, "").name, "a #b#");
    assert_eq!(spec("-D runs/./1", "").working_directory, "/lab/runs/1");
}

#[test]
fn the_users_slurm_variables_arrive_but_not_those_of_an_enclosing_job() {
    let sent = |flags: &str| {
        let variables = "SLURM_MPI_TYPE=none SRUN_CPUS_PER_TASK=8 SLURM_ARRAY_TASK_ID=3 SLURM_NTASKS=9 SLURM_JWT=x";
        let env = spec("", &format!("{variables} {flags}")).env;
        Vec::from_iter(variables.split([' ', '=']).filter(|name| env.contains_key(*name)))
    };
    assert_eq!(sent(""), ["SLURM_MPI_TYPE", "SRUN_CPUS_PER_TASK"]);
    assert_eq!(sent("--export=SLURM_JWT"), ["SLURM_MPI_TYPE", "SRUN_CPUS_PER_TASK", "SLURM_JWT"]);
    assert_eq!(sent("SLURM_JOB_ID=7"), ["SLURM_MPI_TYPE"]);
}

#[test]
fn steps_inherit_the_open_mode() {
    assert_eq!(spec("--open-mode=append", "SLURM_OPEN_MODE=t").env["SLURM_OPEN_MODE"], "a");
}

#[test]
fn flags_override_variables_and_these_override_directives() {
    assert_eq!(spec("-J a", "SBATCH_JOB_NAME=b").name, "b");
    assert_eq!(spec("-J a -N 2", "SBATCH_JOB_NAME=b -Jc -N1").name, "c");
    let resources = spec("--mem-per-cpu=1G --gres=gpu:4", "--mem=5 -G1").resources.unwrap();
    assert_eq!((resources.memory_mb, resources.gpu), (5, 1));
    assert_eq!(spec("--no-requeue", "").retry.unwrap().max_attempts, 1);
    assert_eq!(spec("--no-requeue -p gpu", "--requeue --partition=").retry.unwrap().max_attempts, 0);
}

#[test]
fn resources_add_up() {
    for (directive, expected) in [
        ("", (1, 0, 0)),
        ("-n 3 -c 2 --mem-per-cpu=1500K", (6, 12, 0)),
        ("--nodes=1-1 --tasks-per-node=2 --gpus-per-task=2 --mem=32gb", (2, 32_768, 4)),
        ("--gres=gpu --mem=0", (1, 0, 1)),
        ("--gres=gpu:2 --ntasks-per-gpu=1 -c 3", (6, 0, 2)),
        ("--mincpus=4 --mem-per-cpu=1", (4, 4, 0)),
        ("-N 2 -n 5 -c 2 -G 4 --mem=7", (6, 7, 2)),
        ("--gpus-per-node=a100:2 --cpus-per-gpu=4 --mem-per-gpu=1G", (8, 2_048, 2)),
    ] {
        let resources = spec(directive, "").resources.unwrap();
        assert_eq!((resources.cpu_millis / 1_000, resources.memory_mb, resources.gpu), expected, "{directive}");
    }
}

#[test]
fn times_are_in_minutes() {
    let times = [
        ("90", 90),
        ("1:30", 2),
        ("2:00:00", 120),
        ("1-12", 2_160),
        ("0-1:5", 65),
        ("1-0:0:1", 1_441),
        ("UNLIMITED", 0),
    ];
    for (text, minutes) in times {
        assert_eq!(spec(&format!("-t {text}"), "").timeout_ms, minutes * 60_000, "{text}");
    }
    assert_eq!(spec("-t 1 --requeue", "").timeout_ms, 60_000);
    assert_eq!(spec("--begin=now+1minute", "").start_at_ms, 60_000);
}

#[test]
fn cores_imply_tasks_for_salloc_but_not_for_srun() {
    for (options, in_salloc) in [("-N1 --cores-per-socket=4", "4"), ("--mincpus=6 -c2", "3")] {
        let words: Vec<_> = options.split(' ').map(str::to_owned).collect();
        for (command, expected) in [(Command::Salloc, in_salloc), (Command::Srun, "1")] {
            let flags = Flags::parse(command, &words, "flags").unwrap().0;
            let settings = Settings::without_script(command, &Submitter::default().variables, flags);
            let mut warnings = Vec::new();
            let resources = resources::Resources::new(&settings, &mut warnings).unwrap();

            let differs_from_slurm = command == Command::Srun && options.contains("-c2");
            assert_eq!(warnings.len(), usize::from(differs_from_slurm), "{command:?} {options}");
            assert_eq!(resources.variables["SLURM_TASKS_PER_NODE"], expected, "{command:?} {options}");
        }
    }
}

#[test]
fn several_machines_are_a_gang() {
    for (directive, machines, tasks) in [
        ("-N 3", 3, "1(x3)"),
        ("-N 2-3 -n 7", 2, "4,3"),
        ("-N 1-3 -n 7 --ntasks-per-node=3", 3, "3(x2),1"),
        ("-n 8 --ntasks-per-node=4", 2, "4(x2)"),
        ("-w gpu[01-02]", 2, "1(x2)"),
        ("-N 3 -n 2", 2, "1(x2)"),
        ("-N 1 -w gpu[01-02] -n 2", 0, "2"),
    ] {
        let spec = spec(directive, "");
        assert_eq!((spec.machines, spec.env["SLURM_TASKS_PER_NODE"].as_str()), (machines, tasks), "{directive}");
    }
    let spec = spec("-N 2 --ntasks-per-node=3", "");
    assert_eq!([&spec.env["SLURM_NNODES"], &spec.env["SLURM_NTASKS"], &spec.labels["slurm.tasks"]], ["2", "6", "6"]);
}

#[test]
fn a_job_may_have_any_name() {
    assert_eq!(spec("-J fit", "").labels, [("slurm.user".to_owned(), "ana".to_owned())].into_iter().collect());
    for name in ["5d0c1c52-7a4e-4b0b-9c57-0e6f3a1d2b44", "last", "", &"ñ".repeat(100)] {
        let spec = spec(&format!("-J '{name}'"), "");
        assert_eq!([&spec.labels["slurm.name"], &spec.env["SLURM_JOB_NAME"]], [name, name]);
    }
}

#[test]
fn a_spec_is_at_most_a_kilobyte_larger_than_its_script_and_environment() {
    let lines = "#SBATCH -J train -N 2 -n 4 -c 2 --gpus-per-node=2 --mem=8G -t 60 --signal=USR1@90 -A lab -o logs/%j.out\nsrun train";
    // Beside old agents, the job would also get a preference for new ones.
    let mut upgraded = fleet();
    for worker in &mut upgraded.workers {
        worker.labels.insert("hodei.agent".to_owned(), hodei_state::agent::NEWEST.to_string());
    }
    let spec = translate_for(&upgraded, lines, "").unwrap().0;
    assert!(spec.encoded_len() <= lines.len() + 1_000, "{}", spec.encoded_len());
    for count in [2, 10, 20, 200] {
        let sent = (0..count).map(|number| (format!("SOME_VARIABLE_{number}"), "value".to_owned()));
        let environment = JobSpec { env: sent.collect(), ..JobSpec::default() };
        let mut spec = spec.clone();
        spec.env.extend(environment.env.clone());
        spec.captured_env = captured::list(&environment.env.keys().cloned().collect(), &spec.env);
        let beyond = spec.encoded_len() - lines.len() - environment.encoded_len();
        assert!(beyond <= 1_000, "{beyond} bytes with {count} variables");
    }
    let batch = Batch::decode(&spec.env[VARIABLE]).unwrap();
    assert_eq!((batch.output.as_str(), batch.limit_seconds, batch.memory_mb), ("logs/%j.out", 3_600, 8_192));
}

#[test]
fn the_shell_is_sent_until_the_upgrade_is_finished() {
    let form = |feature_level, versions: &[&str], directive: &str| {
        let worker = |(at, version): (usize, &&str)| worker(&format!("w{at}"), &[("hodei.agent", version)]);
        let fleet =
            Fleet { workers: versions.iter().enumerate().map(worker).collect(), feature_level, ..Fleet::default() };
        match translate_for(&fleet, &format!("#SBATCH -t 1 --requeue {directive}"), "") {
            Ok((spec, _)) if spec.env.contains_key(VARIABLE) => {
                format!("agent {}", spec.constraints.last().unwrap().value)
            }
            Ok((spec, _)) => format!("frozen {}", spec.timeout_ms),
            Err(failure) => format!("refused {}", failure.message.contains("finish the upgrade")),
        }
    };
    for (feature_level, versions, directive, expected) in [
        (6, &["5"][..], "", "agent 5"),
        (6, &[], "", "agent 5"),
        (5, &["5"], "", "frozen 95000"),
        (6, &["5", "4"], "", "frozen 95000"),
        (6, &["5", "4"], "-x w1", "agent 5"),
        (6, &["5", "4"], "-i data", "agent 5"),
        (6, &["5", "4"], "-N 2", "refused true"),
        (5, &["5", "5"], "-N 2", "refused true"),
        (5, &["5"], "--exclusive", "refused true"),
    ] {
        assert_eq!(form(feature_level, versions, directive), expected, "{feature_level} {versions:?} {directive}");
    }
}

#[test]
fn a_terminal_needs_level_7_and_enough_new_agents() {
    let (flags, _) = Flags::parse(Command::Salloc, &["-N2".to_owned()], "flags").unwrap();
    let submitter = Submitter::default();
    let settings = Settings::without_script(Command::Salloc, &submitter.variables, flags);
    let request = Request::new(&settings, "sh", &submitter, &mut Vec::new()).unwrap();

    for (feature_level, versions, expected) in
        [(7, ["5", "6", "6"], true), (7, ["5", "5", "6"], false), (6, ["6"; 3], false)]
    {
        let workers = versions.map(|version| worker("w", &[("hodei.agent", version)])).into();
        let fleet = Fleet { workers, feature_level, ..Fleet::default() };
        assert_eq!(fleet.supports_interactive(&request), expected, "{feature_level} {versions:?}");
    }
}

#[test]
fn names_become_constraints() {
    for (directive, expected) in [
        ("-p gpu", "label.partition in gpu"),
        ("-p default,gpu", ""),
        ("-C ssd&zone=a", "label.ssd exists label.zone in a"),
        ("-C zone=a|zone=b", "label.zone in a,b"),
        ("-C ssd|ib", "hostname in gpu01.lab,gpu02"),
        ("-w gpu01", "hostname in gpu01.lab"),
        ("-x login,gpu[02-04,9]", "hostname not_in gpu02,gpu03"),
        ("--gres=gpu:a100:2", "label.hodei.gpu in NVIDIA A100-SXM4-80GB"),
        ("--gres=gpu:A100_80gb", "label.hodei.gpu in NVIDIA A100-SXM4-80GB"),
        ("-G rtx2080ti:1", "label.hodei.gpu in NVIDIA GeForce RTX 2080 Ti"),
    ] {
        let mut constraints = spec(directive, "").constraints;
        constraints.retain(|it| it.attribute != "label.hodei.agent");
        let shown: String =
            constraints.iter().map(|it| format!("{} {} {}", it.attribute, it.operator, it.value)).collect();
        assert_eq!(shown, expected, "{directive}");
    }
}

#[test]
fn the_job_gets_the_named_variables() {
    let env = spec("--export=ALL,A,B=\\'1,2\\',C=x=y -a 1,5-9:2%2", "A=mine D=other").env;
    let values = ["A", "B", "C", "SLURM_ARRAY_TASK_MIN", "SLURM_ARRAY_TASK_MAX", "SLURM_ARRAY_TASK_COUNT"]
        .map(|name| &env[name]);
    assert_eq!(values, ["mine", "1,2", "x=y", "1", "9", "4"]);
    assert!(!env.contains_key("D"));
    assert_eq!(spec("--export=A,B=given", "A=mine B=mine").captured_env, ["A"]);
}

#[test]
fn dependencies_have_one_condition() {
    let ids = vec!["1".to_owned(), "2".to_owned()];
    for text in ["afterok:1:2", "afterok:1,afterok:2", "afterok:1,2"] {
        assert_eq!(dependency::parse(text), Ok((RunIf::Success, ids.clone())), "{text}");
    }
    assert_eq!(dependency::parse("singleton,afterany:1:2"), Ok((RunIf::Always, ids.clone())));
    assert_eq!(dependency::parse("1,2"), Ok((RunIf::Always, ids)));
    assert_eq!(dependency::parse("afterok:1_7"), Ok((RunIf::Success, vec!["1[7]".to_owned()])));
}

#[test]
fn what_cannot_be_carried_out_is_refused_with_its_line() {
    for (directive, cause) in [
        ("--exclusive=user", "one job"),
        ("-C a100", "no worker has such labels"),
        ("-C [ssd*2]", "joined"),
        ("--reservation=a", "does not have this option"),
        ("--begin=soon", "now+"),
        ("--cpus=2", "several options"),
        ("-—mem=1G", "hyphen"),
        ("–mem=1G", "hyphen"),
        ("--mem", "expected a value"),
        ("--requeue=no", "expected no value"),
        ("--mem = 4G", "not \"4G\""),
        ("-J 'a", "quote"),
        ("--wrap=true", "command line"),
        ("--mem=1.5G", "whole number"),
        ("--mem=1G --mem-per-cpu=1G", "either"),
        ("--mem-per-gpu=1G", "expected GPUs"),
        ("-t 1:2:3:4", "MINUTES"),
        ("-t 2h", "MINUTES"),
        ("-c $CORES", "a number"),
        ("-N 1 --sockets-per-node=2-4", "a number"),
        ("-N 1 --sockets-per-node=2000 --cores-per-socket=2000", "at most 1,000,000"),
        ("-a 5-1", "ranges"),
        ("-N 2 -a 1-3", "one machine for each task"),
        ("-N 65", "at most 64"),
        ("-N 2 -G 3", "same number"),
        ("-N 2 --no-kill", "is lost"),
        ("-N 2 -m arbitrary", "expected block"),
        ("-N 1 -n 8 --ntasks-per-node=4", "expected 2"),
        ("-n 2 -G 2 --gpu-bind=mask_gpu:1", "map_gpu"),
        ("--gres=gpu:1,tmp:5", "no other generic resources"),
        ("--gres=gpu:a10:1", "NVIDIA A100"),
        ("--gres=gpu:l40:1", "no worker has this type"),
        ("-w other", "no worker"),
        ("-N 2 -w gpu01", "all 2 machines"),
        ("-x a[1-4000000000]", "10,000"),
        ("-d afterok:1,singleton", "afterok"),
        ("-d afterok:", "afterok"),
        ("-d afterok:1_", "afterok"),
        ("--kill-on-invalid-dep=no", "always skips"),
        ("-d afterok:1?afterok:2", "afterok"),
        ("-d afterok:1,afterany:2", "only one"),
        ("-d afternotok:1:2", "one job"),
        ("--signal=R:USR1", "SIGNAL"),
    ] {
        let failure = translate(&format!("\n#SBATCH {directive}"), "").unwrap_err();
        let message = &failure.message;
        assert!(
            failure.exit == 2 && message.starts_with("a.sh, line 3: ") && message.contains(cause),
            "{directive}: {message}"
        );
    }
    assert!(translate("#PBS -l nodes=2", "").unwrap_err().message.starts_with("a.sh, line 2: "));
    translate("#PBS -l nodes=2", "--ignore-pbs").unwrap();
}

#[test]
fn what_may_surprise_is_named() {
    let lines = "#SBATCH -o /tmp/x -N 4\n #SBATCH -c 2\n##SBATCH -c 3\ntrue\n#SBATCH -c 4";
    let warnings = translate(lines, "SBATCH_RESERVATION=x").unwrap().1;
    let parts = ["SBATCH_RESERVATION", "a.sh, line 3, 6: ignored", "waits for 4 workers", "isolated, output in /tmp"];
    assert!(
        warnings.len() == parts.len() && warnings.iter().zip(parts).all(|(it, part)| it.contains(part)),
        "{warnings:#?}"
    );
}

#[test]
fn an_unknown_partition_is_refused_once_a_worker_has_one() {
    for flags in ["-p cpu", "-p gpu,cpu", "-p default,cpu", "SBATCH_PARTITION=cpu"] {
        let failure = translate("", flags).unwrap_err();
        assert!(failure.message.contains("invalid partition specified: cpu"), "{flags}: {failure}");
    }
    assert_eq!(spec("-p gpu", "").constraints.len(), spec("-p gpu,default", "").constraints.len() + 1);

    let without_partitions = Fleet { workers: vec![worker("cpu01", &[])], ..fleet() };
    assert_eq!(translate_for(&without_partitions, "", "-p cpu").unwrap().0.queue, "cpu");
}

#[test]
fn mail_types_add_up() {
    for (flags, expected) in [
        ("--mail-type=END", Some(NotifyOn::Always)),
        ("--mail-type=all", Some(NotifyOn::Always)),
        ("--mail-type=BEGIN,FAIL", Some(NotifyOn::Failure)),
        ("--mail-type=end --mail-type=fail", Some(NotifyOn::Always)),
        ("--mail-type=BEGIN,TIME_LIMIT_90", None),
        ("--mail-user=ana@example.org", None),
    ] {
        let words: Vec<_> = flags.split(' ').map(str::to_owned).collect();
        let (parsed, _) = Flags::parse(Command::Sbatch, &words, "flags").unwrap();
        let settings = Settings::without_script(Command::Sbatch, &Submitter::default().variables, parsed);
        assert_eq!(submission::notify_on(&settings), expected, "{flags}");
    }
}

#[test]
fn what_cannot_change_a_result_is_ignored_silently() {
    let lines = "#SBATCH -p default --kill-on-invalid-dep=yes --wckey=a -M all --comment=b -q c --mail-type=END\n\
                 #SBATCH --signal=USR1 --time-min=1 --no-kill --get-user-env=L -s -m cyclic -o logs/a\n# SBATCH -c 2";
    assert_eq!(translate(lines, "SBATCH_HINT=nomultithread").unwrap().1, [""; 0]);
}

#[test]
fn tasks_that_fit_no_worker_get_the_fewest_machines_that_do() {
    for (directive, expected) in [
        ("-n 64", (0, 64, "64")),
        ("-n 65", (2, 33, "33,32")),
        ("-N 1-3 -n 33 -c 4", (3, 44, "11(x3)")),
        ("-N 1 -n 65", (0, 65, "65")),
        ("-n 65 --array=1-2", (0, 65, "65")),
        ("-n 200", (0, 200, "200")),
    ] {
        let spec = spec(directive, "");
        let cores = spec.resources.as_ref().unwrap().cpu_millis / 1_000;
        assert_eq!((spec.machines, cores, spec.env["SLURM_TASKS_PER_NODE"].as_str()), expected, "{directive}");
    }
}

#[test]
fn lines_that_end_in_cr_alone_are_named_as_the_cause() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let (flags, operands) = Flags::parse(Command::Sbatch, &[file.path().display().to_string()], "flags").unwrap();

    std::fs::write(&file, "#!/bin/sh\r#SBATCH -H\rtrue\r").unwrap();
    assert!(read_script(&flags, &operands).err().unwrap().message.contains("CR alone"));
    std::fs::write(&file, "#!/bin/sh\nprintf 'a\rb'\n").unwrap();
    assert!(read_script(&flags, &operands).is_ok());
}

#[test]
fn an_oversized_script_is_rejected_before_it_is_parsed() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("#!/bin/sh\n#SBATCH{}", " -H".repeat(400_000))).unwrap();
    let (flags, operands) = Flags::parse(Command::Sbatch, &[file.path().display().to_string()], "flags").unwrap();

    assert!(read_script(&flags, &operands).err().unwrap().message.contains("at most 1 MiB"));
}

fn upgraded_fleet() -> Fleet {
    Fleet { workers: vec![worker("new", &[("hodei.agent", "6")])], feature_level: 7, ..Fleet::default() }
}

#[test]
fn several_tasks_prefer_agents_with_mpi_during_an_upgrade() {
    assert_eq!(spec("-n 2", "").preferences[0].constraint.as_ref().unwrap().value, "6");
    assert!(spec("-n 1", "").preferences.is_empty());
    assert!(translate_for(&upgraded_fleet(), "", "-n2").unwrap().0.preferences.is_empty());
}

#[test]
fn steps_of_new_agents_inherit_the_gpu_binding() {
    for (gpus, binding) in [("-G2", "single:1"), ("-G2", "map_gpu:1,0"), ("--gpus-per-task=1", "none")] {
        let flags = format!("-n2 {gpus} --gpu-bind={binding}");
        assert_eq!(translate_for(&upgraded_fleet(), "", &flags).unwrap().0.env["SLURM_GPU_BIND"], binding);
        assert!(translate("", &flags).unwrap_err().message.contains("needs Hodei 0.7"));
    }
}
