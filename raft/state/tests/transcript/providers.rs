//! Lines about providers, pools and the workers that the cluster makes.

use std::error::Error;

use hodei_scheduler::{PlannedWorker, Provision, pools};
use hodei_state::{
    State,
    command::{AccessCommand, Command, Envelope, PutPool, PutProvider, SaveServiceOutput, UseToken},
    extensions::Extensions,
    files::{BundleInfo, StoredBundle},
    ids::{Millis, Role, WorkerId},
    price::Price,
    provider::{Failure, Phase, Pool, ProviderState, ProvisionedWorker, Pull, ResolvedImage},
    registry::Capacity,
    service::{AnonymousPulls, Service},
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

const FAILURES: [Failure; 13] = [
    Failure::ImageMissing,
    Failure::ImageDenied,
    Failure::WrongArchitecture,
    Failure::AgentFailed,
    Failure::Unreachable,
    Failure::NotAllowed,
    Failure::Quota,
    Failure::DiskFull,
    Failure::NoGpu,
    Failure::Unschedulable,
    Failure::StartTimeout,
    Failure::Refused,
    Failure::ServiceFailed,
];

fn failure(name: &str) -> Parsed<Failure> {
    FAILURES.into_iter().find(|one| one.name() == name).ok_or_else(|| format!("no failure {name}").into())
}

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let extensions = Extensions::default;
    let (default_caller, command) = match arguments.line.name.as_str() {
        "provider" => ("a1", provider(arguments)?),
        "provider-state" => {
            let state = match arguments.word(1)? {
                "active" => ProviderState::Active,
                "maintenance" => ProviderState::Maintenance,
                "disabled" => ProviderState::Disabled,
                other => return Err(format!("no state {other}").into()),
            };
            let provider = arguments.word(0)?.to_string();
            ("a1", Command::SetProviderState { provider, state, extensions: extensions() })
        }
        "provider-health" => {
            let failed = arguments.text("failed").map(failure).transpose()?;
            let failed = failed.map(|failure| (failure, "the engine's words".to_string()));
            let provider = arguments.word(0)?.to_string();
            let ordered_at = arguments.text("ordered").map(str::parse).transpose()?;
            let extensions = ordered_at
                .map_or_else(Extensions::default, |at| Extensions::default().with(Command::ORDERED_AT, &Millis(at)));
            ("n1", Command::ProviderHealth { provider, failed, extensions })
        }
        "describe" => {
            let can = |key| arguments.text(key) != Some("no");
            let extensions = Extensions::default().with(Command::DESCRIPTION, &(can("images"), can("list")));
            ("n1", Command::ProviderHealth { provider: arguments.word(0)?.to_string(), failed: None, extensions })
        }
        "image" => {
            let worker = names::worker(arguments.word(0)?)?;
            let pull_error = arguments.text("error").map(str::to_string);
            let image = ResolvedImage { digest: arguments.word(1)?.to_string(), pull_error };
            let extensions = Extensions::default().with(ProvisionedWorker::RESOLVED_IMAGE, &image);
            ("n1", Command::WorkerProgress { worker, phase: Phase::Created, engine_id: None, extensions })
        }
        "ends-in" => {
            let (worker, extensions) = (
                names::worker(arguments.word(0)?)?,
                Extensions::default().with(ProvisionedWorker::ENDS_IN, &arguments.word(1)?.parse()?),
            );
            ("n1", Command::WorkerProgress { worker, phase: Phase::Created, engine_id: None, extensions })
        }
        "remove-provider" => {
            ("a1", Command::RemoveProvider { provider: arguments.word(0)?.to_string(), extensions: extensions() })
        }
        "team" => {
            let (name, members) = (arguments.word(0)?.to_string(), Vec::new());
            ("a1", AccessCommand::PutTeam { name, members, extensions: extensions() }.into())
        }
        "pool" => ("a1", pool(arguments)?),
        "remove-pool" => ("a1", Command::RemovePool { pool: arguments.word(0)?.to_string(), extensions: extensions() }),
        "want" => {
            let (pool, number) = (arguments.word(1)?.to_string(), arguments.number("number", 1)?);
            let (provider, size) = ("docker".to_string(), Capacity { slots: 1, ..Capacity::default() });
            let image = arguments.text("image").map(str::to_string);
            (
                "n1",
                want(
                    names::worker(arguments.word(0)?)?,
                    PlannedWorker {
                        pool,
                        number,
                        provider,
                        image,
                        services: services(arguments)?,
                        anonymous: AnonymousPulls::default(),
                        size,
                    },
                ),
            )
        }
        "step" => {
            let phase = match arguments.word(1)? {
                "pulling" => Phase::Pulling,
                "created" => Phase::Created,
                "started" => Phase::Started,
                other => Phase::Failed { failure: failure(other)?, message: "the engine's words".to_string() },
            };
            let (worker, engine_id) = (names::worker(arguments.word(0)?)?, arguments.text("id").map(str::to_string));
            let message = arguments.text("message").map(str::to_string);
            let extensions = message
                .map_or_else(Extensions::default, |text| Extensions::default().with(ProvisionedWorker::MESSAGE, &text));
            ("n1", Command::WorkerProgress { worker, phase, engine_id, extensions })
        }
        "save-services" => ("n1", save_services(arguments)?),
        "exited" => {
            let worker = names::worker(arguments.word(0)?)?;
            (
                "n1",
                Command::WorkerExited {
                    worker,
                    message: "its container has ended".to_string(),
                    extensions: Extensions::default(),
                },
            )
        }
        "release" => (
            "n1",
            Command::ReleaseWorker { worker: names::worker(arguments.word(0)?)?, extensions: Extensions::default() },
        ),
        "gone" => ("n1", Command::WorkerGone { worker: names::worker(arguments.word(0)?)?, extensions: extensions() }),
        "enrol" => ("n1", enrol(arguments)?),
        "fail" => {
            let jobs = arguments.words().iter().map(|name| names::job(name)).collect::<Parsed<_>>()?;
            ("n1", Command::FailJobs { jobs, message: "no such image".to_string(), extensions: Extensions::default() })
        }
        _ => return Ok(None),
    };
    let caller = names::caller(arguments.text("by").unwrap_or(default_caller))?;
    Ok(Some(Envelope { caller, command }))
}

/// provider NAME [kind=K] [node=N] [set=K@V]…
fn provider(arguments: &Arguments<'_>) -> Parsed<Command> {
    let settings = arguments.all("set").filter_map(|pair| pair.split_once('@'));
    Ok(Command::PutProvider(Box::new(PutProvider {
        name: arguments.word(0)?.to_string(),
        kind: arguments.text("kind").unwrap_or("docker").to_string(),
        settings: settings.map(|(key, value)| (key.to_string(), value.to_string())).collect(),
        node: arguments.text("node").map(names::node).transpose()?,
        extensions: Extensions::default(),
    })))
}

/// pool NAME [provider=P]… [image=I] [allow=PATTERN]… [max=N] [warm=N] [idle=MS] [jobs=N] [slots=N] [cpu=MILLIS]
/// [memory=MB] [gpu=N] [size=fixed] [arch=A] [within=MS] [age=MS] [team=T] [storage=MB] [serves=on-request]
fn pool(arguments: &Arguments<'_>) -> Parsed<Command> {
    let mut providers: Vec<_> = arguments.all("provider").map(str::to_string).collect();
    if providers.is_empty() {
        providers.push("docker".to_string());
    }
    let labels = arguments.all("label").filter_map(|pair| pair.split_once('@'));
    let mut extensions = Extensions::default();
    if arguments.text("size") == Some("fixed") {
        extensions = extensions.with(Pool::FIXED_SIZE, &true);
    }
    if arguments.text("serves") == Some("on-request") {
        extensions = extensions.with(Pool::ON_REQUEST, &());
    }
    if let Some(name) = arguments.text("arch") {
        extensions = extensions.with(Pool::ARCHITECTURE, &name.to_string());
    }
    if let Some(ms) = arguments.text("within") {
        extensions = extensions.with(Pool::START_WITHIN, &ms.parse::<u64>()?);
    }
    if let Some(name) = arguments.text("team") {
        extensions = extensions.with(Pool::TEAM, &name.to_string());
    }
    if let Some(millionths) = arguments.text("price") {
        extensions = extensions.with(Pool::PRICE, &Price(millionths.parse()?));
    }
    if let Some(ms) = arguments.text("age") {
        extensions = extensions.with(Pool::MAX_AGE, &ms.parse::<u64>()?);
    }
    Ok(Command::PutPool(Box::new(PutPool {
        name: arguments.word(0)?.to_string(),
        providers,
        image: arguments.text("image").map(str::to_string),
        allowed_images: arguments.all("allow").map(str::to_string).collect(),
        size: Capacity {
            slots: arguments.number("slots", 1)?,
            cpu_millis: arguments.number("cpu", 0)?,
            memory_mb: arguments.number("memory", 0)?,
            gpu: arguments.number("gpu", 0)?,
            storage_mb: arguments.number("storage", 0)?,
        },
        labels: labels.map(|(key, value)| (key.to_string(), value.to_string())).collect(),
        max: arguments.number("max", 10)?,
        warm: arguments.number("warm", 0)?,
        idle_ms: arguments.number("idle", 60_000)?,
        jobs_per_worker: arguments.number("jobs", 1)?,
        pull: Pull::Missing,
        extensions,
    })))
}

/// The hash of the secret by which a worker enrols.
fn secret(worker: WorkerId) -> [u8; 32] {
    let mut secret = [0xcc; 32];
    secret[..16].copy_from_slice(&worker.0.to_be_bytes());
    secret
}

/// enrol W [id=W]: the agent of a made worker uses its token. With `id`, it asks for another id.
fn enrol(arguments: &Arguments<'_>) -> Parsed<Command> {
    let worker = names::worker(arguments.word(0)?)?;
    let asked = arguments.text("id").map(names::worker).transpose()?.unwrap_or(worker);
    Ok(Command::UseToken(UseToken {
        secret: secret(worker),
        role: Role::Agent,
        nonce: [arguments.number("nonce", 1)?; 16],
        key: secret(worker),
        id: asked.0,
        address: String::new(),
        version: "1".to_string(),
        feature_level: 1,
    }))
}

/// save-services W J… bundle=B
fn save_services(arguments: &Arguments<'_>) -> Parsed<Command> {
    let digest = super::files::digest(arguments.text("bundle").unwrap_or_default())?;
    let info = BundleInfo { digest, size: 300, unpacked: 200, files: 1 };
    Ok(Command::SaveServiceOutput(Box::new(SaveServiceOutput {
        worker: names::worker(arguments.word(0)?)?,
        jobs: arguments.words()[1..].iter().map(|name| names::job(name)).collect::<Parsed<_>>()?,
        bundle: StoredBundle { info, holders: vec![1] },
        extensions: Extensions::default(),
    })))
}

/// [services="NAME=IMAGE …"] [service-memory=MB]
pub(super) fn services(arguments: &Arguments<'_>) -> Parsed<Vec<Service>> {
    let memory_mb = arguments.number("service-memory", 1_024)?;
    let pairs =
        arguments.text("services").unwrap_or_default().split_whitespace().filter_map(|pair| pair.split_once('='));
    let service = |((name, image), port): ((&str, &str), u16)| Service {
        name: name.to_owned(),
        image: image.to_owned(),
        port,
        memory_mb,
        ..Service::default()
    };
    Ok(pairs.zip(1..).map(service).collect())
}

/// What the leader proposes for a wanted worker.
pub(super) fn want(worker: WorkerId, want: PlannedWorker) -> Command {
    want.into_command(worker, secret(worker))
}

pub(super) fn show_want(want: &PlannedWorker) -> String {
    let PlannedWorker { pool, number, provider, image, services, size, .. } = want;
    let beside: String = services.iter().map(|service| format!(" with {}={}", service.name, service.image)).collect();
    let image = image.as_deref().unwrap_or("the pool's image").to_owned() + &beside;
    let disk = if size.storage_mb > 0 { format!(", {} MB of disk", size.storage_mb) } else { String::new() };
    format!(
        "want {pool}/{number} on {provider} of {image}: {} slots, {} millicores, {} MB{disk}",
        size.slots, size.cpu_millis, size.memory_mb
    )
}

pub(super) fn show_rest(provision: &Provision, now: u64) -> String {
    provision.wake_at.map_or(String::new(), |at| format!("look again in {} ms\n", at.0.saturating_sub(now)))
}

/// What a transcript shows of providers, pools and made workers.
pub(super) fn query(state: &State, name: &str) -> Option<String> {
    Some(match name {
        "providers" => {
            let mut all: Vec<_> = state.providers().collect();
            all.sort_by(|a, b| a.name.cmp(&b.name));
            let line = |provider: &hodei_state::provider::Provider| {
                let trouble = provider.error.as_ref().map_or(String::new(), |trouble| {
                    let next = trouble.next_try.0 - trouble.at.0;
                    format!(
                        ", {} times {}, left alone for {next} ms",
                        trouble.consecutive_failures,
                        trouble.failure.name()
                    )
                });
                format!("{} {} {:?}{trouble}\n", provider.name, provider.kind, provider.state)
            };
            all.into_iter().map(line).collect()
        }
        "pools" => {
            let mut all: Vec<&Pool> = state.pools().collect();
            all.sort_by(|a, b| a.name.cmp(&b.name));
            all.into_iter().map(|pool| format!("{} next {}, max {}\n", pool.name, pool.next_number, pool.max)).collect()
        }
        "made" => {
            let line = |made: &ProvisionedWorker| {
                let gone = if made.gone_at.is_some() { ", gone" } else { "" };
                let phase = match &made.phase {
                    Phase::Failed { failure, .. } => format!("failed: {}", failure.name()),
                    phase => format!("{phase:?}"),
                };
                let waits = made.message().map_or(String::new(), |message| format!(", waits: {message}"));
                names::shorten(&format!("{} of {}: {phase}, {} jobs{gone}{waits}\n", made.id, made.pool, made.assigned))
            };
            state.provisioned_workers().map(line).collect()
        }
        "coming" => {
            let line = |made: &ProvisionedWorker| {
                let asked = pools::min_requested(state, made);
                let other = if pools::has_alternative(state, made) { "another" } else { "no other" };
                let (worker, provider) = (made.id, &made.provider);
                let asked = format!("{} millicores and {} MB asked for", asked.cpu_millis, asked.memory_mb);
                names::shorten(&format!("{worker} from {provider}: {asked}, {other} provider can make it\n"))
            };
            state.provisioned_workers().filter(|made| made.is_starting()).map(line).collect()
        }
        _ => return None,
    })
}
