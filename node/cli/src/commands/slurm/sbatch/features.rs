//! Parses `--constraint`. A feature is a worker's label: `ssd` matches the label `ssd` with any value, and `zone=a`
//! requires the value too.

use std::collections::BTreeMap;

use hodei_api_types::jobfile::Constraint;

type Labels = BTreeMap<String, String>;

/// A list of alternatives. A worker matches if it has all features of any one alternative.
#[derive(Debug)]
pub struct Features(Vec<Vec<Feature>>);

#[derive(Debug)]
struct Feature {
    key: String,
    value: Option<String>,
}

impl Features {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const EXPECTED: &str = "expected labels of workers, joined either by & or by |, such as ssd&zone=a";
        let feature = |text: &str| {
            let (key, value) = text.split_once('=').map_or((text, None), |(key, value)| (key, Some(value)));
            (!key.is_empty()).then(|| Feature { key: key.to_owned(), value: value.map(str::to_owned) })
        };

        let is_mixed = text.contains('|') && text.contains(['&', ',']);
        if is_mixed || text.contains(['[', ']', '(', ')', '*', '!']) {
            return Err(EXPECTED);
        }

        let alternatives = text.split('|').map(|all| all.split(['&', ',']).map(feature).collect());
        alternatives.collect::<Option<_>>().map(Self).ok_or(EXPECTED)
    }

    pub fn match_labels(&self, labels: &Labels) -> bool {
        let has = |Feature { key, value }: &Feature| {
            labels.get(key).is_some_and(|found| value.as_ref().is_none_or(|wanted| wanted == found))
        };
        self.0.iter().any(|all| all.iter().all(has))
    }

    /// Translates the features to constraints. Returns `None` unless all alternatives are values of the same label,
    /// because constraints have no general "or".
    pub fn constraints(&self) -> Option<Vec<Constraint>> {
        let constraint = |key: &str, operator: &str, value: String| Constraint {
            attribute: format!("label.{key}"),
            operator: operator.to_owned(),
            value,
        };

        if let [all] = &self.0[..] {
            let to_constraint = |Feature { key, value }: &Feature| match value {
                Some(value) => constraint(key, "in", value.clone()),
                None => constraint(key, "exists", String::new()),
            };
            return Some(all.iter().map(to_constraint).collect());
        }

        let key = &self.0.first()?.first()?.key;
        let values = self.0.iter().flatten().map(|feature| feature.value.as_deref().filter(|_| feature.key == *key));
        Some(vec![constraint(key, "in", values.collect::<Option<Vec<_>>>()?.join(","))])
    }
}
