//! The GPUs of this machine, and what jobs see of them.
//!
//! The leader only counts GPUs. The agent decides which ones an attempt gets when it admits the attempt
//! ([`crate::attempts::roster`]): GPUs that no other live attempt has. The attempt's intent names them, so that the next agent
//! process knows them too.
//!
//! **Late GPUs.** Device files may appear long after a boot, so the agent keeps [looking](Choice::watch). GPUs that
//! disappear stay in the list: they come back when their driver is loaded again.
//!
//! **What a job sees.** The agent sets environment variables that CUDA, and everything built on it, follows:
//! `CUDA_VISIBLE_DEVICES` (HIP reads it as well) and `NVIDIA_VISIBLE_DEVICES`. A job that asked for no GPU sees none.
//! The devices themselves are not protected: a job can change these variables.

use std::{collections::BTreeSet, convert::Infallible, env, fs, future::pending, path::Path, time::Duration};

use tokio::{sync::watch, task::spawn_blocking, time::sleep};

/// The most GPUs that the cluster accepts from one worker.
const MOST: u32 = 1_024;
/// The variable that tells a process which GPUs it may use. The agent reads its own, and sets that of its jobs.
const VISIBLE: &str = "CUDA_VISIBLE_DEVICES";
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Which GPUs are for jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Choice {
    /// The GPUs that the agent finds.
    Auto,
    These(Vec<String>),
}

/// Parses `auto`, a number of GPUs, or a list of GPUs.
pub fn parse(text: &str) -> Result<Choice, String> {
    let expected = || {
        format!(
            "expected auto, a count (at most {MOST}), or a list such as 0,1 or GPU-…; a list of one ends with a comma: 1,"
        )
    };
    if text == "auto" {
        return Ok(Choice::Auto);
    }
    if let Ok(count) = text.parse::<u32>() {
        return if count <= MOST { Ok(Choice::These(first(count as usize))) } else { Err(expected()) };
    }
    let list = text.strip_suffix(',').unwrap_or(text);
    let ids: Vec<String> = list.split(',').map(|id| id.trim().to_owned()).collect();
    let distinct: BTreeSet<_> = ids.iter().collect();
    let fine = ids.iter().all(|id| is_id(id)) && distinct.len() == ids.len() && ids.len() <= MOST as usize;
    if fine { Ok(Choice::These(ids)) } else { Err(expected()) }
}

impl Choice {
    /// The names of the GPUs that jobs get. Blocking.
    #[must_use]
    pub fn resolve(&self) -> Vec<String> {
        match self {
            Self::These(ids) => ids.clone(),
            Self::Auto => {
                let (root, visible) = (Path::new("/"), env::var(VISIBLE).ok());
                let found = detect(root, visible.as_deref());
                if found.is_empty() && visible.is_none() && !names(&root.join("proc/driver/nvidia/gpus")).is_empty() {
                    tracing::warn!("the driver reports GPUs without device files: `nvidia-smi` creates them");
                }
                found
            }
        }
    }

    /// Adds GPUs to `gpus` when they appear.
    pub async fn watch(&self, gpus: watch::Sender<Vec<String>>) -> Infallible {
        if *self != Self::Auto || env::var(VISIBLE).is_ok() {
            return pending().await;
        }
        poll(Path::new("/"), &gpus).await
    }
}

async fn poll(root: &Path, gpus: &watch::Sender<Vec<String>>) -> Infallible {
    let mut before = Vec::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let root = root.to_owned();
        let found = spawn_blocking(move || detect(&root, None)).await.unwrap_or_default();
        // The driver creates the files one by one, and each change costs a session. So wait until they are complete.
        if found == before && found.len() > gpus.borrow().len() {
            gpus.send_replace(found.clone());
        }
        before = found;
    }
}

/// The environment variables that show a job the GPUs that it `has`, and no others.
#[must_use]
pub fn environment(has: &[String]) -> Vec<(String, String)> {
    let ids = has.join(",");
    let nvidia = if has.is_empty() { "void".to_owned() } else { ids.clone() };
    let variables = [
        (VISIBLE, ids),
        ("NVIDIA_VISIBLE_DEVICES", nvidia),
        // GPUs are numbered as nvidia-smi numbers them, not by speed.
        ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
    ];
    variables.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Finds NVIDIA's GPUs. `visible` is the value of this process' own [`VISIBLE`], if it has one.
fn detect(root: &Path, visible: Option<&str>) -> Vec<String> {
    if let Some(visible) = visible {
        // CUDA does the same: the list ends at the first entry that is invalid or repeated.
        let mut seen = BTreeSet::new();
        let ids = visible.split(',').map(str::trim).take_while(|id| is_id(id) && seen.insert(*id));
        return ids.map(str::to_owned).collect();
    }
    let devices = names(&root.join("dev"));
    // A container has device files only for the GPUs that it may use. CUDA counts these from zero.
    let number = |name: &String| name.strip_prefix("nvidia").is_some_and(|number| number.parse::<u32>().is_ok());
    let count = devices.iter().filter(|name| number(name)).count();
    if count == 0 && devices.iter().any(|name| name == "dxg") {
        // Windows' subsystem for Linux has one device file for all GPUs. `--gpus` can name more.
        return first(1);
    }
    first(count.min(MOST as usize))
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn first(count: usize) -> Vec<String> {
    (0..count).map(|id| id.to_string()).collect()
}

/// Whether the text is the number of a GPU, or the id of a GPU or of a part of one.
fn is_id(text: &str) -> bool {
    let named = text.starts_with("GPU-") || text.starts_with("MIG-");
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'/';
    (named && text.len() <= 100 && text.bytes().all(plain))
        || text.parse::<u32>().is_ok_and(|id| id.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn these(ids: &[&str]) -> Choice {
        Choice::These(ids.iter().map(|id| (*id).to_owned()).collect())
    }

    #[test]
    fn gpus_can_be_given_as_a_number_or_a_list() {
        for (text, expected) in [
            ("auto", Choice::Auto),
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
        let (sender, gpus) = watch::channel(Vec::new());
        let driver = async {
            sleep(POLL_INTERVAL / 2).await;
            for name in ["nvidia0", "nvidia1"] {
                fs::write(dev.join(name), "").unwrap();
                sleep(POLL_INTERVAL).await;
                assert!(gpus.borrow().is_empty());
            }
            sleep(POLL_INTERVAL).await;
            assert_eq!(*gpus.borrow(), ["0", "1"]);
            fs::remove_dir_all(&dev).unwrap();
            sleep(POLL_INTERVAL * 3).await;
            assert_eq!(*gpus.borrow(), ["0", "1"]);
        };
        tokio::select! {
            never = poll(root.path(), &sender) => match never {},
            () = driver => {}
        }
    }

    #[test]
    fn a_job_sees_only_its_own_gpus() {
        let shown = |has: &[&str]| -> Vec<String> {
            let has: Vec<_> = has.iter().map(|id| (*id).to_owned()).collect();
            environment(&has).into_iter().map(|(_, value)| value).collect()
        };
        assert_eq!(shown(&["1", "3"]), ["1,3", "1,3", "PCI_BUS_ID"]);
        assert_eq!(shown(&[]), ["", "void", "PCI_BUS_ID"]);
    }
}
