//! Counters and histograms that other modules write to. A process runs one node, so they are global and need not be
//! passed around.

use std::{
    fmt::{self, Write as _},
    sync::LazyLock,
};

use hodei_proto::v1::NodeMessage;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder},
    metrics::{counter::Counter, family::Family, histogram::Histogram},
};
use tokio::sync::mpsc;
use tonic::Status;

/// How many pairs of route and code get their own series. Further pairs count as [`OTHER`].
const MAX_LABEL_PAIRS: usize = 130;
/// The HTTP statuses that clients get from a node.
const STATUSES: [u16; 16] = [200, 201, 204, 400, 401, 403, 404, 405, 409, 410, 413, 415, 429, 500, 503, 504];
const RPC_CODES: i32 = 17;
/// The route label for requests with an unknown route or beyond [`MAX_LABEL_PAIRS`].
pub const OTHER: &str = "other";

const CODE: &str = "code";

#[derive(Default)]
pub struct Instruments {
    /// Dropped messages from or to agents.
    pub dropped_messages: Counter,
    /// Heartbeats that the leader answered late, or never.
    pub late_heartbeats: Counter,
    pub requests: Requests,
    pub agents: Queues,
}

pub fn instruments() -> &'static Instruments {
    static INSTRUMENTS: LazyLock<Instruments> = LazyLock::new(Instruments::default);
    &INSTRUMENTS
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Code {
    Http(u16),
    Rpc(tonic::Code),
}

impl EncodeLabelValue for Code {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        match self {
            Self::Http(status) => write!(encoder, "{status}"),
            Self::Rpc(code) => write!(encoder, "{code:?}"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Request {
    route: &'static str,
    code: Code,
}

pub struct Requests {
    /// The number of requests by status code. Each series is exported as 0 from the start, so that Prometheus sees the
    /// first requests as an increase. The histograms in `family` have too many series to be initialized that way.
    pub answered: Family<[(&'static str, Code); 1], Counter>,
    /// The histograms by route and code.
    pub family: Family<Request, Histogram, fn() -> Histogram>,
    /// How many pairs of route and code have a histogram in `family`.
    pairs: Mutex<usize>,
}

impl Default for Requests {
    fn default() -> Self {
        // Few buckets, because there are many pairs of route and code.
        let family = Family::new_with_constructor((|| Histogram::new([0.005, 0.05, 0.5, 5.0])) as fn() -> Histogram);

        let answered = Family::default();
        let http = STATUSES.into_iter().map(Code::Http);
        for code in http.chain((0..RPC_CODES).map(|code| Code::Rpc(code.into()))) {
            drop(answered.get_or_create(&[(CODE, code)]));
        }
        Self { answered, family, pairs: Mutex::default() }
    }
}

impl Requests {
    pub fn observe(&self, route: &'static str, code: Code, seconds: f64) {
        self.answered.get_or_create(&[(CODE, code)]).inc();
        let own = Request { route, code };
        let labels = if self.has_series(&own) { own } else { Request { route: OTHER, code } };
        self.family.get_or_create(&labels).observe(seconds);
    }

    /// Whether these labels have their own series. Creates the series if the limit allows.
    fn has_series(&self, own: &Request) -> bool {
        if self.family.get(own).is_some() {
            return true;
        }

        let mut pairs = self.pairs.lock();
        // Another thread may have created the series meanwhile.
        if self.family.get(own).is_none() {
            if *pairs == MAX_LABEL_PAIRS {
                return false;
            }
            *pairs += 1;
            drop(self.family.get_or_create(own));
        }
        true
    }
}

type Queue = mpsc::WeakSender<Result<NodeMessage, Status>>;

/// The queues of messages to the agents that are connected here.
#[derive(Default)]
pub struct Queues(Mutex<Vec<Queue>>);

impl Queues {
    /// Watches the queue until its stream ends.
    pub fn watch(&self, queue: &mpsc::Sender<Result<NodeMessage, Status>>) {
        let mut queues = self.0.lock();
        if queues.len() == queues.capacity() {
            queues.retain(|queue| queue.strong_count() > 0);
        }
        queues.push(queue.downgrade());
    }

    /// The free and total capacity of the fullest queue; `None` without agents.
    pub fn fullest(&self) -> Option<(usize, usize)> {
        let queues = self.0.lock();
        let open = queues.iter().filter_map(mpsc::WeakSender::upgrade);
        open.map(|queue| (queue.capacity(), queue.max_capacity())).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_series_has_a_limit() {
        let requests = Requests::default();
        for code in 0..1_000 {
            requests.observe("/a", Code::Http(code), 0.1);
        }
        let has = |route, code| requests.family.get(&Request { route, code: Code::Http(code) }).is_some();
        assert_eq!((0..1_000).filter(|&code| has("/a", code)).count(), MAX_LABEL_PAIRS);
        assert!(has(OTHER, 999));
    }

    #[test]
    fn every_code_is_there_before_the_first_request_has_it() {
        let requests = Requests::default();
        let count = |code| requests.answered.get(&[(CODE, code)]).map(|count| count.get());
        assert_eq!([Code::Http(503), Code::Rpc(tonic::Code::Unavailable)].map(count), [Some(0); 2]);
        requests.observe("/a", Code::Http(503), 0.1);
        assert_eq!(count(Code::Http(503)), Some(1));
    }

    #[tokio::test]
    async fn the_fullest_queue_counts() {
        let queues = Queues::default();
        assert_eq!(queues.fullest(), None);
        let ((one, _one), (other, _other)) = (mpsc::channel(8), mpsc::channel(8));
        queues.watch(&one);
        queues.watch(&other);
        other.send(Ok(NodeMessage::default())).await.unwrap();
        assert_eq!(queues.fullest(), Some((7, 8)));
        drop(other);
        assert_eq!(queues.fullest(), Some((8, 8)));
    }
}
