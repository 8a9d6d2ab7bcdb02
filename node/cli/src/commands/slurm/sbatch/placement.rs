//! Translates partitions, host names, features and GPU types to constraints. Constraints compare whole values, so
//! partial names are resolved against the workers and pools that exist at submission time.

use std::collections::{BTreeMap, BTreeSet};

use hodei_api_types::jobfile::Constraint;
use hodei_proto::{
    GPU_LABEL,
    v1::{Pool, Worker},
};
use hodei_slurm::{
    batch::{AGENT_VERSION, INTERACTIVE_AGENT_VERSION},
    hostlist,
    node::{DEFAULT_PARTITION, PARTITION_LABEL},
};

use super::{features::Features, options::Settings, request::Request, resources::Resources};
use crate::exit::Failure;

/// The lowest feature level at which the agent may emulate Slurm for a batch job.
pub const AGENT_LEVEL: u32 = 6;
const HOSTNAME: &str = "hostname";

/// The cluster's workers and pools at the time of the submission.
#[derive(Debug, Default)]
pub struct Fleet {
    pub workers: Vec<Worker>,
    pub pools: Vec<Pool>,
    pub feature_level: u32,
    pub is_for_plain_user: bool,
}

impl Fleet {
    /// Adds a job's constraints, and spreads the job over more machines if it does not fit otherwise.
    pub fn place(&self, request: &mut Request, settings: &Settings, warnings: &mut Vec<String>) -> Result<(), Failure> {
        let constraints = &mut request.file.constraints;
        constraints.extend(self.partition(settings, warnings)?);
        constraints.extend(self.hosts(settings, "nodelist", request.resources.machines, warnings)?);
        constraints.extend(self.hosts(settings, "exclude", 0, warnings)?);
        constraints.extend(self.gpu_model(settings, &request.resources)?);
        constraints.extend(self.features(settings)?);

        self.spread(request, settings);
        warnings.extend(self.shortage_warning(request));
        Ok(())
    }

    /// The workers that are large enough for a job, and meet the constraints of [`Self::place`].
    pub fn fitting(&self, request: &Request) -> impl Iterator<Item = &Worker> {
        self.fitting_with(request, &request.resources)
    }

    fn fitting_with(&self, request: &Request, resources: &Resources) -> impl Iterator<Item = &Worker> {
        let Resources { machines, cores, memory_mb, gpus, .. } = *resources;
        self.workers.iter().filter(move |worker| {
            let is_large = worker.capacity.as_ref().is_some_and(|size| {
                size.cpu_millis / 1_000 >= cores && size.memory_mb >= memory_mb && u64::from(size.gpu) >= gpus
            });
            let is_in_pool = worker.labels.contains_key(hodei_state::provider::Pool::LABEL);
            let can_serve = machines == 1 || !is_in_pool;
            is_large && can_serve && request.file.constraints.iter().all(|constraint| meets(worker, constraint))
        })
    }

    /// Spreads a job's tasks over the fewest machines on which they fit, if the workers are too small for the job as
    /// requested and no pool can provision a larger one.
    fn spread(&self, request: &mut Request, settings: &Settings) {
        if self.shortage_warning(request).is_none() || self.feature_level < AGENT_LEVEL {
            return;
        }

        let fits = |wider: &Resources| {
            let workers = self.fitting_with(request, wider).filter(|worker| Self::has_new_agent(worker));
            workers.count() as u64 >= wider.machines
        };
        let wider = request.resources.wider(settings).find(fits);
        if let Some(wider) = wider {
            request.resize(wider);
        }
    }

    /// Whether the cluster can give this batch job a terminal. Workers that join later are assumed to have new agents.
    pub fn supports_interactive(&self, request: &Request) -> bool {
        let is_new = |worker: &&Worker| hodei_state::agent::version(&worker.labels) >= INTERACTIVE_AGENT_VERSION;
        let (new, old): (Vec<_>, Vec<_>) = self.fitting(request).partition(is_new);
        let has_agents = old.is_empty() || new.len() as u64 >= request.resources.machines;
        has_agents && self.feature_level >= hodei_state::gang::INTERACTIVE_LEVEL
    }

    pub fn has_new_agent(worker: &Worker) -> bool {
        hodei_state::agent::version(&worker.labels) >= AGENT_VERSION
    }

    /// Whether this worker would isolate the submitter's job.
    pub fn isolates(&self, worker: &Worker) -> bool {
        worker.labels.get("hodei.isolate").is_some_and(|whose| whose == "true" || self.is_for_plain_user)
    }

    /// On a cluster without partitions, any name is accepted, so that scripts from another cluster run unchanged.
    fn partition(&self, settings: &Settings, warnings: &mut Vec<String>) -> Result<Option<Constraint>, Failure> {
        let Some(setting) = settings.get("partition") else { return Ok(None) };
        let known = self.values_of(PARTITION_LABEL);
        let (named, unknown): (Vec<_>, Vec<_>) = setting.value.split(',').partition(|name| known.contains(name));

        if let Some(name) = unknown.iter().find(|name| **name != DEFAULT_PARTITION) {
            if !known.is_empty() {
                return Err(
                    setting.reject(format_args!("invalid partition specified: {name}; the workers have {known:?}"))
                );
            }
            warnings.push(setting.message("no worker has the label `partition`, so the job may run on any worker"));
        }
        Ok(list_constraint(&format!("label.{PARTITION_LABEL}"), "in", &named).filter(|_| unknown.is_empty()))
    }

    /// Translates `option` (`nodelist` or `exclude`) to a constraint on host names. For `nodelist`, `needed` is
    /// the number of machines, and the list must match that many workers. For `exclude`, it is 0.
    fn hosts(
        &self,
        settings: &Settings,
        option: &str,
        needed: u64,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Constraint>, Failure> {
        let Some(setting) = settings.get(option) else { return Ok(None) };
        let names = hostlist::expand(&setting.value).map_err(|problem| setting.reject(problem))?;

        let is_named = |host: &str| names.iter().any(|name| name == host || host.split('.').next() == Some(name));
        let hosts = self.host_names(|worker| is_named(&worker.hostname));
        if hosts.is_empty() && needed > 0 {
            return Err(setting.reject("no worker has such a host name"));
        }
        if (hosts.len() as u64) < needed {
            return Err(setting.reject(format_args!("expected the host names of workers for all {needed} machines")));
        }
        if hosts.len() < names.len() {
            warnings.push(setting.message("names that no worker has are ignored"));
        }

        Ok(list_constraint(HOSTNAME, if needed > 0 { "in" } else { "not_in" }, &hosts))
    }

    fn gpu_model(&self, settings: &Settings, resources: &Resources) -> Result<Option<Constraint>, Failure> {
        let Some((model, option)) = &resources.model else { return Ok(None) };
        let known = Vec::from_iter(self.values_of(GPU_LABEL));
        let fitting: Vec<_> = known.iter().copied().filter(|label| is_model(label, model)).collect();
        if let Some(setting) = settings.get(option).filter(|_| fitting.is_empty()) {
            return Err(
                setting.reject(format_args!("no worker has this type in its label {GPU_LABEL}; they have {known:?}"))
            );
        }
        Ok(list_constraint(&format!("label.{GPU_LABEL}"), "in", &fitting))
    }

    fn features(&self, settings: &Settings) -> Result<Vec<Constraint>, Failure> {
        let name = "constraint";
        let Some((setting, features)) = settings.get(name).zip(settings.read(name, Features::parse)?) else {
            return Ok(Vec::new());
        };

        // Prefer constraints on labels. If they cannot express the features, list the matching hosts instead.
        let by_labels = features.constraints().filter(|_| self.labels().any(|labels| features.match_labels(labels)));
        let by_hosts =
            || list_constraint(HOSTNAME, "in", &self.host_names(|worker| features.match_labels(&worker.labels)));
        let constraints = by_labels.or_else(|| Some(vec![by_hosts()?]));
        constraints.ok_or_else(|| setting.reject("no worker has such labels; `hodei-agent --label` sets one"))
    }

    fn host_names(&self, is_wanted: impl Fn(&Worker) -> bool) -> Vec<&str> {
        let wanted = self.workers.iter().filter(|worker| is_wanted(worker));
        Vec::from_iter(wanted.map(|worker| worker.hostname.as_str()).collect::<BTreeSet<_>>())
    }

    fn labels(&self) -> impl Iterator<Item = &BTreeMap<String, String>> {
        self.workers.iter().map(|worker| &worker.labels).chain(self.pools.iter().map(|pool| &pool.labels))
    }

    fn values_of(&self, label: &str) -> BTreeSet<&str> {
        self.labels().filter_map(|labels| labels.get(label)).map(String::as_str).collect()
    }

    /// Returns a warning if too few workers fit the job. Slurm would reject such a job, but Hodei lets it wait, because
    /// workers may join. A job for one machine gets no warning if a pool exists, which may provision a worker for it.
    fn shortage_warning(&self, request: &Request) -> Option<String> {
        let Resources { machines, cores, memory_mb, gpus, .. } = request.resources;
        let fitting = self.fitting(request).count() as u64;
        let size = format!("cores: {cores}, MiB: {memory_mb}, GPUs: {gpus}");
        match machines {
            _ if fitting >= machines => None,
            1 => self.pools.is_empty().then(|| format!("the job waits, because no worker is large enough ({size})")),
            _ => Some(format!("the job waits for {machines} workers outside of pools, and {fitting} fit ({size})")),
        }
    }
}

/// Builds a constraint on a list of values. Returns `None` if the list is empty.
fn list_constraint(attribute: &str, operator: &str, values: &[&str]) -> Option<Constraint> {
    let value = values.join(",");
    (!values.is_empty()).then(|| Constraint { attribute: attribute.to_owned(), operator: operator.to_owned(), value })
}

/// Whether a worker meets a constraint. Supports only the kinds of constraint that this module creates.
fn meets(worker: &Worker, Constraint { attribute, operator, value }: &Constraint) -> bool {
    let actual = attribute.strip_prefix("label.").map_or(Some(&worker.hostname), |key| worker.labels.get(key));
    let is_listed = actual.is_some_and(|actual| value.split(',').any(|listed| listed == actual));
    match operator.as_str() {
        "exists" => actual.is_some(),
        "not_in" => !is_listed,
        _ => is_listed,
    }
}

/// Whether all GPUs in a label are of a type: `a100` and `a100_80gb` match `NVIDIA A100-SXM4-80GB`, but `a10` does not.
fn is_model(label: &str, wanted: &str) -> bool {
    let words = |text: &str| -> Vec<String> {
        text.split(|c: char| !c.is_ascii_alphanumeric())
            .filter(|word| !word.is_empty())
            .map(str::to_ascii_lowercase)
            .collect()
    };

    // Each word of `wanted` must equal one word of the GPU's name, or adjacent words joined (`rtx4090`, `RTX 4090`).
    label.split(" + ").map(words).all(|model| {
        let is_in_model =
            |part: &String| (1..=model.len()).any(|len| model.windows(len).any(|run| run.concat() == *part));
        words(wanted).iter().all(is_in_model)
    })
}
