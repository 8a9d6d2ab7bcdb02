//! EASY backfill, the baseline. It shares no code with Hodei's scheduler.
//!
//! Jobs start in the order of submission. If the first waiting job does not fit, its *shadow time* is when the limits of
//! the running jobs will have freed enough cores. A later job starts now if its limit ends by then, or if the first job
//! still fits beside it then.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::workload::{Cluster, Job};

/// The start of each job, in seconds.
pub fn starts(jobs: &[Job], cluster: Cluster) -> Vec<u64> {
    let mut easy = Easy {
        jobs,
        now: 0,
        free: FreeCores(vec![cluster.cores; cluster.workers]),
        queue: VecDeque::new(),
        ends: BTreeSet::new(),
        running: BTreeMap::new(),
        starts: vec![0; jobs.len()],
    };
    let mut arrivals = jobs.iter().enumerate().peekable();
    loop {
        let next_arrival = arrivals.peek().map(|(_, job)| job.submit);
        let next_end = easy.ends.first().map(|(end, _)| *end);
        let Some(now) = next_arrival.into_iter().chain(next_end).min() else { return easy.starts };
        easy.advance(now);
        while let Some((index, _)) = arrivals.next_if(|(_, job)| job.submit <= now) {
            easy.queue.push_back(index);
        }
        easy.start_in_order();
        easy.backfill();
    }
}

/// Jobs and workers are named by their indexes.
struct Easy<'a> {
    jobs: &'a [Job],
    now: u64,
    free: FreeCores,
    queue: VecDeque<usize>,
    /// When the running jobs really end. No decision reads it.
    ends: BTreeSet<(u64, usize)>,
    /// The workers of the running jobs, by the end of the job's limit and the job.
    running: BTreeMap<(u64, usize), Vec<usize>>,
    starts: Vec<u64>,
}

impl Easy<'_> {
    fn advance(&mut self, now: u64) {
        self.now = now;
        for (_, index) in self.ends.extract_if(..=(now, usize::MAX), |_| true) {
            let job = &self.jobs[index];
            let workers = self.running.remove(&(self.starts[index] + job.limit, index)).expect("the job runs");
            self.free.release(job, &workers);
        }
    }

    fn start(&mut self, index: usize, workers: Vec<usize>) {
        let job = &self.jobs[index];
        self.free.take(job, &workers);
        self.starts[index] = self.now;
        self.ends.insert((self.now + job.run_time, index));
        self.running.insert((self.now + job.limit, index), workers);
    }

    fn start_in_order(&mut self) {
        while let Some(&first) = self.queue.front()
            && let Some(workers) = self.free.best_fit(&self.jobs[first])
        {
            self.queue.pop_front();
            self.start(first, workers);
        }
    }

    fn backfill(&mut self) {
        let Some(&first) = self.queue.front() else { return };
        let mut shadow = self.shadow(self.jobs[first]);
        for index in self.queue.split_off(1) {
            match shadow.admit(&self.jobs[index], &self.free, self.now) {
                Some(workers) => self.start(index, workers),
                None => self.queue.push_back(index),
            }
        }
    }

    fn shadow(&self, first: Job) -> Shadow {
        let mut shadow = Shadow { first, time: self.now, free: self.free.clone() };
        for ((limit_end, index), workers) in &self.running {
            if shadow.free.fits(&first) {
                break;
            }
            shadow.time = *limit_end;
            shadow.free.release(&self.jobs[*index], workers);
        }
        shadow
    }
}

/// The reservation of the first waiting job.
struct Shadow {
    first: Job,
    time: u64,
    /// At that time. The first job always fits.
    free: FreeCores,
}

impl Shadow {
    /// The workers on which a later job may start now.
    fn admit(&mut self, job: &Job, free_now: &FreeCores, now: u64) -> Option<Vec<usize>> {
        let mut workers = free_now.best_fit(job)?;
        if now + job.limit <= self.time {
            return Some(workers);
        }
        if !self.free.without(job, &workers).fits(&self.first) {
            // The best fit is in the way, but other workers may have cores that the first job leaves.
            let spare = self.free.without(&self.first, &self.free.best_fit(&self.first)?);
            workers = spare.least(free_now).best_fit(job)?;
        }
        self.free.take(job, &workers);
        Some(workers)
    }
}

/// The free cores of each worker.
#[derive(Clone)]
struct FreeCores(Vec<usize>);

impl FreeCores {
    fn candidates(&self, job: &Job) -> impl Iterator<Item = usize> {
        (0..self.0.len()).filter(|worker| self.0[*worker] >= job.cores)
    }

    fn fits(&self, job: &Job) -> bool {
        self.candidates(job).count() >= job.machines
    }

    /// The fullest workers that have enough cores.
    fn best_fit(&self, job: &Job) -> Option<Vec<usize>> {
        self.fits(job).then(|| {
            let mut workers: Vec<_> = self.candidates(job).collect();
            workers.sort_by_key(|worker| self.0[*worker]);
            workers.truncate(job.machines);
            workers
        })
    }

    fn take(&mut self, job: &Job, workers: &[usize]) {
        workers.iter().for_each(|worker| self.0[*worker] -= job.cores);
    }

    fn release(&mut self, job: &Job, workers: &[usize]) {
        workers.iter().for_each(|worker| self.0[*worker] += job.cores);
    }

    fn without(&self, job: &Job, workers: &[usize]) -> Self {
        let mut rest = self.clone();
        rest.take(job, workers);
        rest
    }

    fn least(&self, other: &Self) -> Self {
        Self(self.0.iter().zip(&other.0).map(|(own, other)| *own.min(other)).collect())
    }
}
