use super::*;
use crate::{
    instruments::{Code, instruments},
    operations,
};

/// The most series that a node may export.
const MAX_SERIES: usize = 1_500;

fn registries() -> String {
    let [mut node, mut leader] = [Registry::with_prefix(PREFIX), Registry::with_prefix(PREFIX)];
    let _metrics = (NodeGauges::new(&mut node), LeaderMetrics::new(&mut leader, &mut node));
    let mut text = String::new();
    encode(&mut text, &node).unwrap();
    encode(&mut text, &leader).unwrap();
    text
}

#[test]
fn no_number_of_routes_and_codes_makes_too_many_series() {
    for (path, _) in operations::rpcs() {
        for code in 0..17 {
            instruments().requests.observe(path, Code::Rpc(tonic::Code::from(code)), 0.1);
        }
    }
    for status in [200, 201, 204, 400, 401, 403, 404, 405, 409, 410, 413, 415, 429, 500, 503, 504] {
        instruments().requests.observe("/jobs", Code::Http(status), 0.1);
    }
    let series = samples(&registries()).count();
    // Of the leader's gauges, most labels are only there once they occur: 18 blockers, 18 others.
    assert!(series + 36 <= MAX_SERIES, "{series}");
}
