//! Reads a Pod's events. Only events explain a missing volume or network. An unavailable image also shows in the Pod's
//! status, but only after the kubelet's backoff of 10 to 15 seconds. Older kubelets do not show a failed pull there at
//! all.

use k8s_openapi::api::core::v1::Event;

/// A Pod's events, oldest first. Empty if the provider may not read them.
#[derive(Debug, Default)]
pub(super) struct PodEvents(Vec<Event>);

impl PodEvents {
    pub(super) fn new(mut events: Vec<Event>) -> Self {
        // A repeated event only updates its `last_timestamp`. Timestamps have whole seconds, so the resource version
        // breaks ties.
        events.sort_by_key(|event| {
            let last = event.last_timestamp.as_ref().map(|time| time.0.as_second());
            let at = last.or_else(|| event.event_time.as_ref().map(|time| time.0.as_second()));
            let version = event.metadata.resource_version.as_ref().and_then(|version| version.parse::<u64>().ok());
            (at, version)
        });
        Self(events)
    }

    /// Whether the kubelet has started to pull this image.
    pub(super) fn has_started_pull(&self, image: &str) -> bool {
        let image = format!("\"{image}\"");
        let mut pulls = self.0.iter().filter(|event| event.reason.as_deref() == Some("Pulling"));
        pulls.any(|event| event.message.as_ref().is_some_and(|message| message.contains(&image)))
    }

    /// Whether the kubelet is pulling any image.
    pub(super) fn is_pulling(&self) -> bool {
        let is_pull_event = |event: &&Event| matches!(event.reason.as_deref(), Some("Pulling" | "Pulled" | "Failed"));
        self.0.iter().rfind(is_pull_event).is_some_and(|event| event.reason.as_deref() == Some("Pulling"))
    }

    /// The latest error for this image, unless a later pull succeeded. Returns the reason and message that the Pod's
    /// status will eventually show.
    pub(super) fn image_error(&self, image: &str) -> Option<(&'static str, &str)> {
        let failed_pull = format!("Failed to pull image \"{image}\": ");
        let image = format!("\"{image}\"");
        // Find the newest event about the image's outcome. `?` skips other events, and `Some(None)` is a successful
        // pull.
        let newest = self.0.iter().rev().find_map(|event| {
            let message = event.message.as_deref().filter(|message| message.contains(&image))?;
            Some(match event.reason.as_deref()? {
                "Pulled" => None,
                "ErrImageNeverPull" => Some(("ErrImageNeverPull", message)),
                "InspectFailed" if message.starts_with("Failed to apply default image tag") => {
                    Some(("InvalidImageName", message))
                }
                _ => Some(("ErrImagePull", message.strip_prefix(&*failed_pull)?)),
            })
        });
        newest.flatten()
    }

    /// The latest event, if it is a warning that the Pod's status does not show.
    pub(super) fn warning(&self) -> Option<String> {
        let last = self.0.last().filter(|event| event.type_.as_deref() == Some("Warning"))?;
        let reason = last.reason.as_deref().filter(|reason| !matches!(*reason, "FailedScheduling" | "Failed"))?;
        Some(format!("{reason}: {}", last.message.as_deref().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn events(events: &[(&str, &str, &str, &str)]) -> PodEvents {
        let read = |(at, (kind, last, reason, message)): (usize, &(&str, &str, &str, &str))| {
            // As kubelets and schedulers write them.
            let time = if *reason == "Scheduled" { "eventTime" } else { "lastTimestamp" };
            let stamp = if time == "eventTime" {
                format!("2026-01-01T00:00:{last}.000001Z")
            } else {
                format!("2026-01-01T00:00:{last}Z")
            };
            serde_json::from_value(json!({
                "metadata": {"resourceVersion": (at + 9).to_string()}, "involvedObject": {}, "type": kind,
                time: stamp, "reason": reason, "message": message,
            }))
            .expect("it is an event")
        };
        PodEvents::new(events.iter().enumerate().map(read).collect())
    }

    #[test]
    fn only_the_newest_event_is_a_complaint() {
        let mount = "MountVolume.SetUp failed for volume \"a\" : secret \"b\" not found";
        let timed_out = events(&[("Warning", "09", "FailedMount", mount), ("Normal", "01", "Scheduled", "to a")]);
        assert_eq!(timed_out.warning(), Some(format!("FailedMount: {mount}")));
        let mounted =
            events(&[("Warning", "01", "FailedMount", mount), ("Normal", "01", "Pulling", "Pulling image \"a:1\"")]);
        assert_eq!(mounted.warning(), None);
        assert!(mounted.is_pulling() && mounted.has_started_pull("a:1") && !mounted.has_started_pull("a"));
    }

    #[test]
    fn a_failed_pull_says_why() {
        let failed = events(&[
            ("Normal", "01", "Pulling", "Pulling image \"a:1\""),
            ("Warning", "02", "Failed", "Failed to pull image \"a:1\": 502 Bad Gateway"),
            ("Warning", "02", "Failed", "Error: ErrImagePull"),
            ("Normal", "02", "BackOff", "Back-off pulling image \"a:1\""),
        ]);
        assert_eq!(failed.image_error("a:1"), Some(("ErrImagePull", "502 Bad Gateway")));
        assert_eq!(failed.image_error("b"), None);
        assert!(!failed.is_pulling() && failed.warning().is_none());
        let pulled = events(&[
            ("Warning", "02", "Failed", "Failed to pull image \"a:1\": 502 Bad Gateway"),
            ("Normal", "12", "Pulled", "Successfully pulled image \"a:1\" in 1s"),
        ]);
        assert_eq!(pulled.image_error("a:1"), None);
    }
}
