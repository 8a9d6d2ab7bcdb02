//! The GPUs of this machine, and what jobs see of them.
//!
//! The leader only counts GPUs. The agent decides which ones an attempt gets when it admits the attempt
//! ([`crate::attempts::roster`]): GPUs that no other live attempt has. The attempt's intent names them, so that the
//! next agent process knows them too.
//!
//! **Late GPUs.** Device files may appear long after boot, so the agent keeps [polling](GpuSelection::watch). GPUs that
//! disappear stay in the list: they come back when their driver is reloaded.
//!
//! **The model.** The driver reports it in `/proc`. It becomes the worker's label [`LABEL`].
//!
//! **What a job sees.** The agent sets environment variables that CUDA, and everything built on it, follows:
//! `CUDA_VISIBLE_DEVICES` (HIP reads it as well) and `NVIDIA_VISIBLE_DEVICES`. A job that asked for no GPU sees none.
//! A job can change these variables; only [`super::gpu_isolation`] protects the devices themselves.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    env, fs,
    future::pending,
    path::Path,
    time::Duration,
};

use hodei_proto::GPU_LABEL as LABEL;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

/// The maximum number of GPUs that the cluster accepts from one worker.
const MAX_GPUS: u32 = 1_024;
/// The variable that tells a process which GPUs it may use. The agent reads its own, and sets that of its jobs.
const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// The variable that names a job's GPUs for container runtimes, which see all of the machine's GPUs.
pub const MACHINE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The driver's directory, which has a subdirectory for each GPU, named after its PCI address.
const DRIVER_DIR: &str = "proc/driver/nvidia/gpus";
/// The driver's directory that has `gpuMINOR/mig/giN` for each MIG instance.
const CAPABILITIES_DIR: &str = "proc/driver/nvidia/capabilities";
/// The cluster's limits on a worker's labels: their number, the bytes of one value, and the total bytes.
const MAX_LABELS: usize = 64;
const MAX_LABEL_VALUE: usize = 256;
const MAX_LABEL_BYTES: usize = 1_024;

/// The GPUs that the agent offers to jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gpus {
    /// Their CUDA device ids; at most 1,024.
    pub ids: Vec<String>,
    /// Such as `NVIDIA A100-SXM4-80GB`. Different models are joined by ` + `.
    pub model: Option<String>,
    /// By id, the `N` of `/dev/nvidiaN`. Empty until the driver reports all of the GPUs.
    pub minors: BTreeMap<String, u32>,
    /// The ids whose device file has disappeared. They keep their minors, so that no id passes to another GPU.
    pub vanished: BTreeSet<String>,
}

impl Gpus {
    /// Asks the driver about the GPUs with these ids. Blocking.
    fn describe(root: &Path, ids: Vec<String>) -> Self {
        let cards = find_cards(root, &ids).unwrap_or_default();
        let minors = ids.iter().cloned().zip(cards.iter().map(|card| card.minor)).collect();
        Self { model: model(&cards), minors, ids, vanished: BTreeSet::new() }
    }

    /// Adds the model to a worker's labels, unless the operator has set that label, or the cluster would then reject
    /// the worker.
    pub fn add_model_label(&self, labels: &mut BTreeMap<String, String>) {
        let Some(model) = &self.model else { return };
        let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        let fits = labels.len() < MAX_LABELS
            && model.len() <= MAX_LABEL_VALUE
            && bytes + LABEL.len() + model.len() <= MAX_LABEL_BYTES;
        if fits && !labels.contains_key(LABEL) {
            labels.insert(LABEL.to_owned(), model.clone());
        }
    }
}

/// The value of `--gpus`: which GPUs the agent offers to jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GpuSelection {
    /// The GPUs that the agent finds.
    Auto,
    Listed(Vec<String>),
}

/// Parses `auto`, a number of GPUs, or a list of GPUs.
pub fn parse(text: &str) -> Result<GpuSelection, String> {
    let expected = || {
        format!(
            "expected auto, a count (at most {MAX_GPUS}), or a list such as 0,1 or GPU-…; a list of one ends with a comma: 1,"
        )
    };

    if text == "auto" {
        return Ok(GpuSelection::Auto);
    }
    if let Ok(count) = text.parse::<u32>() {
        return if count <= MAX_GPUS {
            Ok(GpuSelection::Listed(sequential_ids(count as usize)))
        } else {
            Err(expected())
        };
    }

    let list = text.strip_suffix(',').unwrap_or(text);
    let ids: Vec<String> = list.split(',').map(|id| id.trim().to_owned()).collect();
    let distinct: BTreeSet<_> = ids.iter().collect();
    let is_valid = ids.iter().all(|id| is_id(id)) && distinct.len() == ids.len() && ids.len() <= MAX_GPUS as usize;
    if is_valid { Ok(GpuSelection::Listed(ids)) } else { Err(expected()) }
}

impl GpuSelection {
    /// The GPUs that jobs get. Blocking.
    pub fn resolve(&self) -> Gpus {
        let root = Path::new("/");
        let visible = env::var(VISIBLE_DEVICES).ok();
        let ids = match self {
            Self::Listed(ids) => ids.clone(),
            Self::Auto => detect(root, visible.as_deref()),
        };

        let detected_none = *self == Self::Auto && ids.is_empty() && visible.is_none();
        if detected_none && !file_names(&root.join(DRIVER_DIR)).is_empty() {
            tracing::warn!("the driver reports GPUs without device files: `nvidia-smi` creates them");
        }
        Gpus::describe(root, ids)
    }

    /// Adds GPUs to `gpus` when they appear, and their model when the driver knows it.
    pub async fn watch(&self, gpus: watch::Sender<Gpus>) -> Infallible {
        poll(Path::new("/"), *self == Self::Auto && env::var(VISIBLE_DEVICES).is_err(), &gpus).await
    }
}

/// Scans for GPUs periodically and publishes changes to `gpus`. If `may_grow` is false, the list of GPUs is fixed.
async fn poll(root: &Path, may_grow: bool, gpus: &watch::Sender<Gpus>) -> Infallible {
    let mut previous_scan = Gpus::default();
    loop {
        let root = root.to_owned();
        let known = gpus.borrow().clone();
        if !may_grow && known.ids.is_empty() {
            return pending().await;
        }

        sleep(POLL_INTERVAL).await;
        let Ok(found) = spawn_blocking(move || rescan(&root, may_grow, known)).await else { continue };

        // Publish a change only after two scans agree. The driver creates the device files one by one, and each
        // published change makes the agent register again.
        if found == previous_scan {
            gpus.send_replace(found.clone());
        }
        previous_scan = found;
    }
}

/// Scans for GPUs once. Returns the detected GPUs if `may_grow` is set and there are more than the `known` ones.
/// Otherwise returns the `known` GPUs, with what the driver reports about them by now. Blocking.
fn rescan(root: &Path, may_grow: bool, known: Gpus) -> Gpus {
    let ids = if may_grow { detect(root, None) } else { Vec::new() };
    if ids.len() > known.ids.len() {
        Gpus::describe(root, ids)
    } else if known.model.is_none() {
        Gpus::describe(root, known.ids)
    } else {
        let vanished = known.minors.iter().filter(|(_, minor)| !has_device_file(root, **minor));
        let vanished = vanished.map(|(id, _)| id.clone()).collect();
        Gpus { vanished, ..known }
    }
}

fn has_device_file(root: &Path, minor: u32) -> bool {
    root.join(format!("dev/nvidia{minor}")).exists()
}

/// A GPU as the driver describes it.
#[derive(Clone)]
struct Card {
    minor: u32,
    information: String,
}

/// The card of each id, which is an index or a UUID prefix; `None` unless the driver reports all of them.
fn find_cards(root: &Path, ids: &[String]) -> Option<Vec<Card>> {
    if ids.is_empty() {
        return None;
    }

    // Read the driver's description of each card, sorted by PCI address as GPU indexes are.
    let mut cards = BTreeMap::new();
    for pci_address in file_names(&root.join(DRIVER_DIR)) {
        let path = root.join(DRIVER_DIR).join(&pci_address).join("information");
        let information = fs::read_to_string(path).unwrap_or_default();
        let Some(minor) = value(&information, "Device Minor:").and_then(|minor| minor.parse().ok()) else { continue };

        // In a container, the driver also lists the host's other GPUs, which have no device file here.
        if has_device_file(root, minor) {
            cards.insert(pci_address, Card { minor, information });
        }
    }

    let find = |id: &String| {
        let has_id = |card: &&Card| value(&card.information, "GPU UUID:").is_some_and(|uuid| uuid.starts_with(id));
        match id.parse() {
            Ok(index) => cards.values().nth(index).cloned(),
            Err(_) => cards.values().find(has_id).cloned(),
        }
    };
    ids.iter().map(find).collect()
}

/// The distinct models in sorted order; `None` unless the driver reports a model for every card.
fn model(cards: &[Card]) -> Option<String> {
    let mut models = Vec::new();
    for card in cards {
        let model = value(&card.information, "Model:").filter(|model| *model != "Unknown")?;
        if let Err(position) = models.binary_search(&model) {
            models.insert(position, model);
        }
    }
    (!models.is_empty()).then(|| models.join(" + "))
}

fn value<'a>(information: &'a str, name: &str) -> Option<&'a str> {
    information.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

/// Whether one of the GPUs is a MIG instance, or is divided into such. Blocking.
pub fn uses_mig(root: &Path, gpus: &Gpus) -> bool {
    let is_divided = |minor: &u32| !file_names(&root.join(format!("{CAPABILITIES_DIR}/gpu{minor}/mig"))).is_empty();
    gpus.ids.iter().any(|id| id.starts_with("MIG-")) || gpus.minors.values().any(is_divided)
}

/// The environment variables that restrict a job to its `assigned` GPUs.
pub fn environment(assigned: &[String]) -> Vec<(String, String)> {
    environment_with_cuda_ids(assigned, assigned)
}

/// Like [`environment`], for a job that can open no other GPU. CUDA counts only the GPUs that it can open.
pub fn isolated_environment(assigned: &[String]) -> Vec<(String, String)> {
    // CUDA counts in the order of the bus, so sorted indexes keep the two lists parallel.
    let mut assigned = assigned.to_vec();
    assigned.sort_by_key(|id| id.parse::<u32>().ok());
    environment_with_cuda_ids(&assigned, &sequential_ids(assigned.len()))
}

/// Like [`environment`], if CUDA knows the GPUs under other ids than the machine does.
pub fn environment_with_cuda_ids(assigned: &[String], cuda_ids: &[String]) -> Vec<(String, String)> {
    let machine_ids = if assigned.is_empty() { "void".to_owned() } else { assigned.join(",") };
    let variables = [
        (VISIBLE_DEVICES, cuda_ids.join(",")),
        (MACHINE_DEVICES, machine_ids),
        // GPUs are numbered as nvidia-smi numbers them, not by speed.
        ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
    ];
    variables.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Finds NVIDIA's GPUs. `visible` is the value of this process' own [`VISIBLE_DEVICES`], if it has one.
fn detect(root: &Path, visible: Option<&str>) -> Vec<String> {
    if let Some(visible) = visible {
        // As in CUDA, the list ends at the first invalid or repeated entry.
        let mut seen = BTreeSet::new();
        let ids = visible.split(',').map(str::trim).take_while(|id| is_id(id) && seen.insert(*id));
        return ids.map(str::to_owned).collect();
    }

    let devices = file_names(&root.join("dev"));
    // A container has device files only for the GPUs that it may use. CUDA counts these from zero.
    let is_gpu = |name: &String| name.strip_prefix("nvidia").is_some_and(|number| number.parse::<u32>().is_ok());
    let count = devices.iter().filter(|name| is_gpu(name)).count();
    if count == 0 && devices.iter().any(|name| name == "dxg") {
        // WSL has one device file for all GPUs, so assume one GPU. `--gpus` can specify more.
        return sequential_ids(1);
    }
    sequential_ids(count.min(MAX_GPUS as usize))
}

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn sequential_ids(count: usize) -> Vec<String> {
    (0..count).map(|id| id.to_string()).collect()
}

/// Whether `text` is a GPU index, or the UUID of a GPU or of a MIG partition.
fn is_id(text: &str) -> bool {
    let has_prefix = text.starts_with("GPU-") || text.starts_with("MIG-");
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'/';
    let is_uuid = has_prefix && text.len() <= 100 && text.bytes().all(is_allowed);
    is_uuid || text.parse::<u32>().is_ok_and(|index| index.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn these(ids: &[&str]) -> GpuSelection {
        GpuSelection::Listed(ids.iter().map(|id| (*id).to_owned()).collect())
    }

    #[test]
    fn a_gpu_keeps_its_minor_while_its_device_file_is_gone() {
        let root = tempfile::tempdir().unwrap();
        let minors = [("0".into(), 3)].into();
        let known = Gpus { ids: vec!["0".into()], model: Some("A100".into()), minors, ..Gpus::default() };
        let gone = rescan(root.path(), false, known.clone());
        assert_eq!(gone, Gpus { vanished: ["0".into()].into(), ..known.clone() });

        fs::create_dir(root.path().join("dev")).unwrap();
        fs::write(root.path().join("dev/nvidia3"), "").unwrap();
        assert_eq!(rescan(root.path(), false, gone), known);
    }

    #[test]
    fn gpus_can_be_given_as_a_number_or_a_list() {
        for (text, expected) in [
            ("auto", GpuSelection::Auto),
            ("0", these(&[])),
            ("3", these(&["0", "1", "2"])),
            ("3,", these(&["3"])),
            ("1, 3", these(&["1", "3"])),
            ("GPU-5a2b", these(&["GPU-5a2b"])),
            ("MIG-GPU-5a2b/1/0,0", these(&["MIG-GPU-5a2b/1/0", "0"])),
        ] {
            assert_eq!(parse(text).unwrap(), expected, "{text}");
        }
        for text in ["", ",", "-1", "1025", "a", "0,0", "0,,1", "01,2", "+1,2", "GPU-a b", "0;1", "GPU-\u{e9}"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn gpus_are_counted_by_their_device_files_and_limited_by_the_environment() {
        let root = tempfile::tempdir().unwrap();
        assert!(detect(root.path(), None).is_empty());
        fs::create_dir_all(root.path().join("proc/driver/nvidia/gpus/0000:65:00.0")).unwrap();
        fs::create_dir(root.path().join("dev")).unwrap();
        assert!(detect(root.path(), None).is_empty(), "not to be used by anybody");
        for name in ["nvidia1", "nvidia3", "nvidiactl", "nvidia-uvm", "null"] {
            fs::write(root.path().join("dev").join(name), "").unwrap();
        }
        assert_eq!(detect(root.path(), None), ["0", "1"]);
        let windows = tempfile::tempdir().unwrap();
        fs::create_dir(windows.path().join("dev")).unwrap();
        fs::write(windows.path().join("dev/dxg"), "").unwrap();
        assert_eq!(detect(windows.path(), None), ["0"]);
        assert_eq!(detect(root.path(), Some("3,1,-1,0")), ["3", "1"]);
        assert_eq!(detect(root.path(), Some("GPU-a, 2")), ["GPU-a", "2"]);
        assert!(detect(root.path(), Some("")).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn gpus_that_appear_are_added_together_and_stay() {
        let root = tempfile::tempdir().unwrap();
        let dev = root.path().join("dev");
        fs::create_dir(&dev).unwrap();
        let (sender, gpus) = watch::channel(Gpus::default());
        let driver = async {
            sleep(POLL_INTERVAL / 2).await;
            for name in ["nvidia0", "nvidia1"] {
                fs::write(dev.join(name), "").unwrap();
                sleep(POLL_INTERVAL).await;
                assert!(gpus.borrow().ids.is_empty());
            }
            sleep(POLL_INTERVAL).await;
            assert_eq!(gpus.borrow().ids, ["0", "1"]);
            fs::remove_dir_all(&dev).unwrap();
            sleep(POLL_INTERVAL * 3).await;
            assert_eq!(gpus.borrow().ids, ["0", "1"]);
        };
        tokio::select! {
            never = poll(root.path(), true, &sender) => match never {},
            () = driver => {}
        }
    }

    /// Adds a GPU to the files of the driver.
    fn plug_in(root: &Path, bus: u8, minor: u8, model: &str) {
        let dir = root.join(DRIVER_DIR).join(format!("0000:{bus:02x}:00.0"));
        fs::create_dir_all(&dir).unwrap();
        let information =
            format!("Model: \t\t {model}\nIRQ:   \t\t 57\nGPU UUID: \t GPU-{bus:02x}5a-2b\nDevice Minor: \t {minor}\n");
        fs::write(dir.join("information"), information).unwrap();
        fs::create_dir_all(root.join("dev")).unwrap();
        fs::write(root.join(format!("dev/nvidia{minor}")), "").unwrap();
    }

    fn describe(root: &Path, ids: &str) -> Gpus {
        Gpus::describe(root, ids.split_terminator(',').map(str::to_owned).collect())
    }

    #[test]
    fn indexes_follow_the_bus_and_not_the_device_minors() {
        let root = tempfile::tempdir().unwrap();
        plug_in(root.path(), 0x17, 1, "Unknown");
        plug_in(root.path(), 0x65, 0, "Unknown");

        assert_eq!(describe(root.path(), "0,GPU-655a").minors, [("0".into(), 1), ("GPU-655a".into(), 0)].into());
        assert!(describe(root.path(), "0,2").minors.is_empty());
    }

    #[test]
    fn mig_counts_only_on_the_gpus_for_jobs() {
        let root = tempfile::tempdir().unwrap();
        plug_in(root.path(), 0x17, 1, "A100");
        plug_in(root.path(), 0x65, 0, "A100");
        for dir in ["gpu0/mig/gi1", "gpu1/mig"] {
            fs::create_dir_all(root.path().join(CAPABILITIES_DIR).join(dir)).unwrap();
        }

        let found = ["0", "1", "MIG-5a"].map(|ids| uses_mig(root.path(), &describe(root.path(), ids)));
        assert_eq!(found, [false, true, true]);
    }

    #[test]
    fn the_model_is_that_of_the_gpus_for_jobs() {
        let root = tempfile::tempdir().unwrap();
        let of = |ids: &str| describe(root.path(), ids).model;
        plug_in(root.path(), 0x17, 2, "Quadro P400");
        plug_in(root.path(), 0x65, 0, "NVIDIA A100-SXM4-80GB");
        plug_in(root.path(), 0xb3, 1, "NVIDIA A100-SXM4-80GB");
        assert_eq!(of("0,1,2").unwrap(), "NVIDIA A100-SXM4-80GB + Quadro P400");
        assert_eq!(of("1,2").unwrap(), "NVIDIA A100-SXM4-80GB");
        assert_eq!(of("GPU-175a").unwrap(), "Quadro P400");
        assert_eq!([of(""), of("0,3"), of("MIG-1")], [None, None, None]);
        fs::remove_file(root.path().join("dev/nvidia2")).unwrap();
        assert_eq!(of("0,1").unwrap(), "NVIDIA A100-SXM4-80GB", "a container counts its own GPUs");
    }

    #[tokio::test(start_paused = true)]
    async fn the_model_is_added_when_the_driver_knows_it() {
        for may_grow in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let (sender, gpus) = watch::channel(Gpus { ids: sequential_ids(1), ..Gpus::default() });
            let driver = async {
                for (said, expected) in
                    [("Unknown", None), ("Tesla T4", Some("Tesla T4")), ("Unknown", Some("Tesla T4"))]
                {
                    plug_in(root.path(), 1, 0, said);
                    sleep(POLL_INTERVAL * 4).await;
                    assert_eq!(gpus.borrow().model.as_deref(), expected);
                }
            };
            tokio::select! {
                never = poll(root.path(), may_grow, &sender) => match never {},
                () = driver => {}
            }
        }
    }

    #[test]
    fn the_label_yields_to_those_of_the_operator() {
        let gpus = Gpus { ids: sequential_ids(1), model: Some("Tesla T4".to_owned()), ..Gpus::default() };
        let beside = |mut labels: BTreeMap<String, String>| {
            gpus.add_model_label(&mut labels);
            labels.remove(LABEL)
        };
        let many = |count: usize, len: usize| (0..count).map(|key| (key.to_string(), "x".repeat(len))).collect();
        assert_eq!(beside(many(63, 1)).unwrap(), "Tesla T4");
        assert_eq!(beside([(LABEL.to_owned(), "t4".to_owned())].into()).unwrap(), "t4");
        assert_eq!([beside(many(64, 1)), beside(many(4, 252))], [None, None]);
    }

    #[test]
    fn a_job_sees_only_its_own_gpus() {
        let shown = |assigned: &[&str]| -> Vec<String> {
            let assigned: Vec<_> = assigned.iter().map(|id| (*id).to_owned()).collect();
            environment(&assigned).into_iter().map(|(_, value)| value).collect()
        };
        assert_eq!(shown(&["1", "3"]), ["1,3", "1,3", "PCI_BUS_ID"]);
        assert_eq!(shown(&[]), ["", "void", "PCI_BUS_ID"]);
    }
}
