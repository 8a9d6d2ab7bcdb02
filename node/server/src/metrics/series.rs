//! Parses a node's exported metrics. The history is built this way so that it always matches what Prometheus scrapes.

use std::collections::BTreeMap;

/// A series: one name with one set of labels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Series {
    /// The name. Histograms have series with `_bucket`, `_sum` and `_count` after their own name.
    pub name: String,
    pub labels: BTreeMap<String, String>,
}

/// The samples in Prometheus' text format, each as its unparsed series and its value.
pub fn samples(text: &str) -> impl Iterator<Item = (&str, f64)> {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        Some((series, value.parse().ok()?))
    })
}

impl Series {
    /// Parses the name and labels of a sample. Assumes that no label value contains a quotation mark.
    pub fn parse(text: &str) -> Self {
        let (name, labels) = text.split_once('{').unwrap_or((text, ""));
        let labels = labels.strip_suffix('}').unwrap_or(labels);
        let labels = labels.strip_suffix('"').unwrap_or(labels);
        let pairs = labels.split("\",").filter_map(|label| label.split_once("=\""));
        Self { name: name.to_owned(), labels: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exported_text_can_be_read() {
        let text = "# HELP a A.\n# TYPE a gauge\na 1\nb_bucket{route=\"/jobs/{id}\",le=\"+Inf\"} 2.5\nc{kind=\"\"} 3\n";
        let read: Vec<_> = samples(text).map(|(series, value)| (Series::parse(series), value)).collect();
        let labels = |pairs: &[(&str, &str)]| pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
        assert_eq!(read[0], (Series { name: "a".into(), labels: labels(&[]) }, 1.0));
        let bucket = labels(&[("route", "/jobs/{id}"), ("le", "+Inf")]);
        assert_eq!(read[1], (Series { name: "b_bucket".into(), labels: bucket }, 2.5));
        assert_eq!(read[2], (Series { name: "c".into(), labels: labels(&[("kind", "")]) }, 3.0));
    }
}
