//! The replay of a cluster's log (`examples/replay`): its input, its baseline, and the scheduler beside that baseline.

#[path = "../examples/replay/easy.rs"]
mod easy;
#[path = "../examples/replay/figures.rs"]
mod figures;
#[path = "../examples/replay/options.rs"]
mod options;
#[path = "../examples/replay/simulation.rs"]
mod simulation;
#[path = "../examples/replay/swf.rs"]
mod swf;
#[path = "../examples/replay/workload.rs"]
mod workload;

use hodei_state::score::Backfill;

use self::{
    figures::Figures,
    options::Options,
    simulation::Settings,
    swf::Record,
    workload::{Cluster, Job, Workload},
};

/// The cluster of [`generated`].
const LAB: Cluster = Cluster { workers: 8, cores: 4 };

fn job(submit: u64, run_time: u64, limit: u64, cores: usize) -> Job {
    Job { submit, run_time, limit, machines: 1, cores, user: 0 }
}

/// A line of a log.
fn line(submit: i64, run_time: i64, processors: i64, requested_time: i64) -> String {
    format!("1 {submit} -1 {run_time} -1 -1 -1 {processors} {requested_time} -1 1 7 1 -1 -1 -1 -1 -1\n")
}

/// A linear congruential generator, so that no upgrade of a crate changes the workload.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn pick(&mut self, values: &[u64]) -> u64 {
        values[self.below(values.len() as u64) as usize]
    }
}

/// Jobs that ask for 85% of [`LAB`]. Each user repeats a job of a typical width and run time, with a limit far above it.
fn generated(seed: u64, count: usize) -> Vec<Job> {
    let mut random = Random(seed);
    let mut habit = |user| {
        let processors = random.pick(&[1, 1, 2, 3, 4, 8, 12, 24]) as usize;
        let run_time = random.pick(&[30, 120, 600, 1_800, 3_600, 7_200]);
        let limit = (run_time * random.pick(&[2, 3, 5, 10])).max(random.pick(&[900, 3_600, 14_400]));
        Job { machines: processors.div_ceil(LAB.cores), user, ..job(0, run_time, limit, processors.min(LAB.cores)) }
    };
    let habits: Vec<_> = (0..24).map(&mut habit).collect();
    let mut jobs = Vec::new();
    for _ in 0..count {
        let habit = habits[random.below(habits.len() as u64) as usize];
        jobs.push(Job { run_time: habit.run_time * (50 + random.below(100)) / 100, ..habit });
    }
    let work: u64 = jobs.iter().map(|job| job.run_time * (job.machines * job.cores) as u64).sum();
    let span = work * 100 / 85 / (LAB.workers * LAB.cores) as u64;
    jobs.iter_mut().for_each(|job| job.submit = random.below(span));
    jobs.sort_by_key(|job| job.submit);
    jobs
}

/// Checks that no job starts before its submission, and that the jobs never use more cores than the cluster has.
fn assert_possible(jobs: &[Job], starts: &[u64], cluster: Cluster) {
    assert_eq!(jobs.len(), starts.len());
    for (job, now) in jobs.iter().zip(starts) {
        assert!(job.submit <= *now, "{job:?} starts at {now}");
        let running = jobs.iter().zip(starts).filter(|(job, start)| (**start..**start + job.run_time).contains(now));
        let used: usize = running.map(|(job, _)| job.machines * job.cores).sum();
        assert!(used <= cluster.workers * cluster.cores, "{used} cores are used at {now}");
    }
}

#[test]
fn easy_backfills_only_what_cannot_delay_the_first_job() {
    let jobs = [
        job(0, 80, 100, 6),
        // Its shadow time is 100, and it leaves 2 cores then.
        job(1, 50, 50, 8),
        // Its limit ends just at the shadow time.
        job(2, 10, 98, 4),
        // It would end in time, but its limit does not say so.
        job(20, 10, 81, 3),
        // It takes the 2 cores that are left.
        job(21, 500, 500, 2),
        // A core is free now, but not at the shadow time.
        job(22, 500, 500, 1),
    ];
    assert_eq!(easy::starts(&jobs, Cluster { workers: 1, cores: 10 }), [0, 80, 2, 130, 21, 130]);
}

#[test]
fn easy_backfills_beside_the_workers_that_a_gang_needs() {
    let gang = Job { machines: 2, ..job(1, 10, 10, 4) };
    // The last job fits best on the first worker, which the gang needs. It fits on the second too.
    let jobs = [job(0, 100, 100, 3), job(0, 900, 900, 2), gang, job(2, 500, 500, 1)];
    assert_eq!(easy::starts(&jobs, Cluster { workers: 3, cores: 4 }), [0, 0, 100, 2]);
}

#[test]
fn figures_bound_the_slowdown_of_short_jobs() {
    let jobs = [job(0, 1, 1, 1), job(0, 1, 1, 1), job(100, 3_600, 3_600, 1)];
    let figures = Figures::new(&jobs, &[0, 3_599, 7_300]);
    let no_waits = Figures::new(&jobs, &[0, 0, 100]);
    assert_eq!(
        [figures::HEADER, &figures.row("late"), &figures.ratio_row("ratio", &no_waits)].join("\n"),
        "|               |  mean wait | mean bounded slowdown | longest wait |\n\
         | ------------- | ---------: | --------------------: | -----------: |\n\
         | late          |     1.00 h |                 121.3 |        2.0 h |\n\
         | ratio         |          - |                121.33 |            - |"
    );
}

#[test]
fn a_log_may_come_from_any_editor() {
    let text = b"\xef\xbb\xbf; MaxNodes: 8\r\n;MaxProcs:\t32 (in all)\r\n; J\xfcrgen\r\n\r\n\
        2\t9\t0\t60.7\t4\t-1\t-1\t-1\t-1.0\t-1\t1\t-1\r\n  1 5 0 30 4 2.5 -1 3 100 -1 1 7 1 -1 -1 -1 -1 -1 ; late";
    let log = swf::parse(text).unwrap();
    assert_eq!(log.processors, Some(32));
    assert_eq!(
        log.records,
        [
            Record {
                submit: Some(5),
                run_time: Some(30),
                processors: Some(3),
                requested_time: Some(100),
                user: Some(7)
            },
            Record { submit: Some(9), run_time: Some(60), processors: Some(4), requested_time: None, user: None },
        ]
    );
}

#[test]
fn an_error_names_the_line_and_the_field() {
    let error = |last: &str| swf::parse(format!("; A log\n{}{last}", line(0, 1, 1, 1)).as_bytes()).unwrap_err();
    assert_eq!(error("2,0,0,1"), "line 3 of the log: expected 18 fields separated by spaces, found 1");
    assert_eq!(
        error(&line(0, 1, 1, 60).replace("60", "1:00")),
        "line 3 of the log: field 9 (requested time): expected a number, found \"1:00\""
    );
    assert_eq!(
        error(&line(1 << 32, 1, 1, 1)),
        "line 3 of the log: field 2 (submit time): expected at most 4294967295, found \"4294967296\""
    );
    assert!(error("\0").contains("not plain text"));
}

#[test]
fn skipped_and_changed_jobs_are_counted() {
    let skipped = [line(-1, 9, 1, 9), line(0, 0, 1, 9), line(0, -1, 1, 9), line(0, 9, -1, 9), line(0, 9, 201, 9)];
    let others = [line(0, 9, 129, 9), line(1, 9, 127, -1), line(2, 9, 1, 5)];
    let log = swf::parse((skipped.concat() + &others.concat()).as_bytes()).unwrap();
    let workload = Workload::new(&log.records, Cluster { workers: 100, cores: 2 });
    assert_eq!(workload.jobs, [Job { machines: 64, user: 7, ..job(1, 9, 9, 2) }, Job { user: 7, ..job(2, 5, 5, 1) }]);
    assert_eq!(
        workload.to_string(),
        "2 jobs on 100 workers with 2 cores\n\
         skipped 1 job without a submit time\n\
         skipped 2 jobs without a run time\n\
         skipped 1 job without processors\n\
         skipped 1 job wider than the cluster\n\
         skipped 1 job wider than a gang's 64 workers; raise --cores to keep them\n\
         used the run time as the limit of 1 job without a requested time\n\
         cut the run time of 1 job to the requested time\n"
    );
}

#[test]
fn the_header_completes_the_cluster() {
    let size = |workers, cores, all| Cluster::new(workers, cores, all).map(|it| (it.workers, it.cores));
    assert_eq!(size(None, None, Some(100)), Ok((1, 100)));
    assert_eq!(size(None, None, Some(163_840)), Ok((2, 81_920)));
    assert_eq!(size(Some(25), None, Some(100)), Ok((25, 4)));
    assert_eq!(size(None, Some(8), Some(100)), Ok((13, 8)));
    assert_eq!(size(Some(2), Some(3), None), Ok((2, 3)));
    assert!(size(Some(2), None, None).unwrap_err().contains("no MaxProcs header"));
    assert!(size(Some(1), Some(100_001), None).unwrap_err().starts_with("--cores"));
}

#[test]
fn options_are_parsed_or_named_in_the_error() {
    let parse = |text: &str| Options::parse(&text.split(' ').map(String::from).collect::<Vec<_>>());
    let settings = Settings { no_timeouts: true, equal_weights: false, backfill: Backfill::Off };
    let expected = Options { workers: Some(3), cores: Some(4), jobs: None, settings };
    assert_eq!(parse("--workers 3 --no-timeouts --cores=4 --backfill off"), Ok(expected));
    assert_eq!(parse("--backfill on").unwrap_err(), "--backfill: expected estimates, timeouts or off, found \"on\"");
    assert_eq!(parse("--cores 0").unwrap_err(), "--cores: expected a positive integer, found \"0\"");
    assert_eq!(parse("--jobs").unwrap_err(), "--jobs needs a value");
    assert_eq!(parse("--fast").unwrap_err(), "unexpected argument \"--fast\"; see --help");
    for option in options::HELP.lines().filter_map(|line| line.strip_prefix("  --")?.split(' ').next()) {
        assert!(!parse(&format!("--{option}")).is_err_and(|error| error.starts_with("unexpected")), "{option}");
    }
}

#[test]
fn equal_weights_let_another_user_go_first() {
    let jobs = [job(0, 100, 100, 1), job(1, 100, 100, 1), Job { user: 1, ..job(2, 100, 100, 1) }];
    let starts = |settings| simulation::starts(&jobs, Cluster { workers: 1, cores: 1 }, settings).unwrap();
    assert_eq!(starts(Settings::default()), [0, 100, 200]);
    assert_eq!(starts(Settings { equal_weights: true, ..Settings::default() }), [0, 200, 100]);
}

#[test]
fn every_job_of_a_busy_cluster_runs() {
    let jobs = generated(1, 100);
    assert!(jobs.iter().any(|job| job.machines > 1));
    assert_possible(&jobs, &easy::starts(&jobs, LAB), LAB);
    let plain = Settings::default();
    for settings in [plain, Settings { no_timeouts: true, ..plain }, Settings { equal_weights: true, ..plain }] {
        assert_possible(&jobs, &simulation::starts(&jobs, LAB, settings).unwrap(), LAB);
    }
}

#[test]
fn jobs_wait_no_longer_than_with_easy_backfill() {
    // One schedule is chaotic: a single decision can move its means by a tenth. So several are judged together.
    let mut jobs = Vec::new();
    let mut easy_starts = Vec::new();
    let mut hodei_starts = Vec::new();
    for seed in 1..=4 {
        let workload = generated(seed, 300);
        easy_starts.extend(easy::starts(&workload, LAB));
        hodei_starts.extend(simulation::starts(&workload, LAB, Settings::default()).unwrap());
        jobs.extend(workload);
    }
    let easy = Figures::new(&jobs, &easy_starts);
    let hodei = Figures::new(&jobs, &hodei_starts);
    assert!(easy.mean_slowdown > 5.0, "the cluster is not busy: {easy:?}");
    assert!(hodei.mean_wait <= easy.mean_wait, "Hodei has {hodei:?}, EASY {easy:?}");
    assert!(hodei.mean_slowdown <= easy.mean_slowdown, "Hodei has {hodei:?}, EASY {easy:?}");
}
