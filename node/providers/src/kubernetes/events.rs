//! Reads a Pod's events. Only they say why a volume or the network is missing. An image that cannot be had also shows in the Pod's
//! status, but only after the kubelet's back-off of ten to fifteen seconds, and a failed pull not at all with older kubelets.

use k8s_openapi::api::core::v1::Event;

/// Oldest first. Empty without the permission to read them.
#[derive(Debug, Default)]
pub(super) struct PodEvents(Vec<Event>);

impl PodEvents {
    pub(super) fn new(mut events: Vec<Event>) -> Self {
        // Repeated events are one object with a new time. Times have seconds, and versions the order in between.
        events.sort_by_key(|event| {
            let last = event.last_timestamp.as_ref().map(|time| time.0.as_second());
            let at = last.or_else(|| event.event_time.as_ref().map(|time| time.0.as_second()));
            let version = event.metadata.resource_version.as_ref().and_then(|version| version.parse::<u64>().ok());
            (at, version)
        });
        Self(events)
    }

    /// Whether the kubelet has begun to pull this image.
    pub(super) fn has_pulled(&self, image: &str) -> bool {
        let image = format!("\"{image}\"");
        let mut pulls = self.0.iter().filter(|event| event.reason.as_deref() == Some("Pulling"));
        pulls.any(|event| event.message.as_ref().is_some_and(|message| message.contains(&image)))
    }

    /// Whether the kubelet pulls an image now.
    pub(super) fn is_pulling(&self) -> bool {
        let of_pulls = |event: &&Event| matches!(event.reason.as_deref(), Some("Pulling" | "Pulled" | "Failed"));
        self.0.iter().rfind(of_pulls).is_some_and(|event| event.reason.as_deref() == Some("Pulling"))
    }

    /// Why the kubelet did not get this image, unless it has got it since: the reason and message that the status will have.
    pub(super) fn image_error(&self, image: &str) -> Option<(&'static str, &str)> {
        let failed_pull = format!("Failed to pull image \"{image}\": ");
        let image = format!("\"{image}\"");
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

    /// What is wrong now, if it is not told by the Pod's status.
    pub(super) fn complaint(&self) -> Option<String> {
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
        let late = events(&[("Warning", "09", "FailedMount", mount), ("Normal", "01", "Scheduled", "to a")]);
        assert_eq!(late.complaint(), Some(format!("FailedMount: {mount}")));
        let mounted =
            events(&[("Warning", "01", "FailedMount", mount), ("Normal", "01", "Pulling", "Pulling image \"a:1\"")]);
        assert_eq!(mounted.complaint(), None);
        assert!(mounted.is_pulling() && mounted.has_pulled("a:1") && !mounted.has_pulled("a"));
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
        assert!(!failed.is_pulling() && failed.complaint().is_none());
        let pulled = events(&[
            ("Warning", "02", "Failed", "Failed to pull image \"a:1\": 502 Bad Gateway"),
            ("Normal", "12", "Pulled", "Successfully pulled image \"a:1\" in 1s"),
        ]);
        assert_eq!(pulled.image_error("a:1"), None);
    }
}
