//! Reads and writes the rows of [services](crate::service).

use std::iter;

use crate::format::extensions::Extensions;
use crate::model::{
    access::registry_secret,
    files::Digest,
    fit,
    ids::{Caller, JobId, WorkerId},
    provider::ProvisionedWorker,
    secret::ADMINISTRATORS_LEVEL,
    service::{AnonymousPulls, Containers, JobServices, Service, ServiceOutput, WorkerServices},
    spec::JobSpec,
};
use crate::state::{State, index::BundleUse};

/// Engines treat these prefixes of an image's name as the same registry.
const DOCKER_HUB: [&str; 2] = ["docker.io/", "index.docker.io/"];

impl State {
    /// The services of a job, or of a task's array.
    pub fn services(&self, job: JobId) -> &[Service] {
        // Most clusters have no services, and need not look up the job's array.
        if self.job_services.len() == 0 {
            return &[];
        }
        self.job_services.get(&self.array_or_job(job)).map_or(&[], |row| &row.services)
    }

    pub fn worker_services(&self, worker: WorkerId) -> &[Service] {
        self.worker_services.get(&worker).map_or(&[], |row| &row.services)
    }

    /// The containers that were ordered for a worker.
    pub fn containers<'a>(&'a self, provisioned: &'a ProvisionedWorker) -> Containers<'a> {
        let anonymous = provisioned.anonymous_pulls().unwrap_or_default();
        Containers { image: provisioned.image.as_deref(), services: self.worker_services(provisioned.id), anonymous }
    }

    /// The containers that a job with this spec needs.
    pub fn job_containers<'a>(&'a self, job: JobId, spec: &'a JobSpec) -> Containers<'a> {
        let services = self.services(job);
        let owner = self.job(job).map(|job| job.owner);
        Containers { image: fit::image(spec), services, anonymous: self.anonymous_pulls(owner, spec, services) }
    }

    /// The images of a spec and its services that are pulled for `owner` without their registry's secret.
    pub fn anonymous_pulls(&self, owner: Option<Caller>, spec: &JobSpec, services: &[Service]) -> AnonymousPulls {
        let images = iter::once(fit::image(spec)).chain(services.iter().map(|service| Some(service.image.as_str())));
        let is_anonymous =
            |image: Option<&str>| owner.zip(image).is_some_and(|(owner, image)| self.pulls_anonymously(owner, image));
        AnonymousPulls(images.rev().fold(0, |bits, image| (bits << 1) | u8::from(is_anonymous(image))))
    }

    /// Whether a user is denied a secret with which an engine may have pulled this image.
    fn pulls_anonymously(&self, user: Caller, image: &str) -> bool {
        if self.feature_level() < ADMINISTRATORS_LEVEL {
            return false;
        }

        // An engine also finds its copy of an image by a prefix of the id, which names no registry.
        if image.trim_start_matches("sha256:").bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return self
                .secrets()
                .any(|secret| secret.name.starts_with("registry/") && self.is_secret_denied(&secret.name, user));
        }
        let is_denied = |image: &str| self.is_secret_denied(&registry_secret(image), user);
        is_denied(image)
            || (DOCKER_HUB.iter().any(|host| registry_secret(host) == registry_secret(image))
                && DOCKER_HUB.into_iter().any(is_denied))
    }

    /// The job that a worker's services have run for.
    pub fn served_job(&self, worker: WorkerId) -> Option<JobId> {
        self.worker_services.get(&worker)?.job
    }

    /// The bundle with the saved output of an attempt's services.
    pub fn service_output(&self, job: JobId, attempt: u32) -> Option<Digest> {
        self.service_outputs.get(&(job, attempt)).map(|row| row.digest)
    }

    pub(crate) fn put_job_services(&mut self, job: JobId, services: Vec<Service>) {
        if !services.is_empty() {
            self.job_services.put(job, JobServices { services, extensions: Extensions::default() }, &mut self.dirty);
        }
    }

    pub(crate) fn put_worker_services(&mut self, worker: WorkerId, services: Vec<Service>) {
        if !services.is_empty() {
            let row = WorkerServices { services, job: None, extensions: Extensions::default() };
            self.worker_services.put(worker, row, &mut self.dirty);
        }
    }

    /// Records the attempt that a worker's services run for, and drops the output of the workers that failed before.
    pub(crate) fn bind_services(&mut self, worker: WorkerId, job: JobId, attempt: u32) {
        let Some(row) = self.worker_services.get(&worker).cloned() else { return };
        self.worker_services.put(worker, WorkerServices { job: Some(job), ..row }, &mut self.dirty);
        self.delete_service_output(job, attempt);
    }

    pub(crate) fn put_service_output(&mut self, job: JobId, attempt: u32, digest: Digest) {
        self.delete_service_output(job, attempt);
        self.add_uses(&[digest], BundleUse::Intermediate(job));
        let row = ServiceOutput { digest, extensions: Extensions::default() };
        self.service_outputs.put((job, attempt), row, &mut self.dirty);
    }

    fn delete_service_output(&mut self, job: JobId, attempt: u32) {
        let Some(digest) = self.service_output(job, attempt) else { return };
        self.remove_uses(&[digest], BundleUse::Intermediate(job));
        self.service_outputs.remove(&(job, attempt), &mut self.dirty);
    }

    pub(in crate::state) fn delete_job_services(&mut self, job: JobId) {
        let outputs = self.service_outputs.range((job, 0)..=(job, u32::MAX));
        for attempt in outputs.map(|((_, attempt), _)| *attempt).collect::<Vec<_>>() {
            self.delete_service_output(job, attempt);
        }
        if self.job_services.contains(&job) {
            self.job_services.remove(&job, &mut self.dirty);
        }
    }

    pub(in crate::state) fn delete_worker_services(&mut self, worker: WorkerId) {
        if self.worker_services.contains(&worker) {
            self.worker_services.remove(&worker, &mut self.dirty);
        }
    }
}
