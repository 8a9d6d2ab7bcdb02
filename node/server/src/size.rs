//! Keeps messages small enough for every gRPC client: most refuse one above 4 MiB.

use prost::Message;

/// The maximum size of the repeated items in one message. The rest of the 4 MiB is for its other fields.
pub const MAX_ITEM_BYTES: usize = (4 << 20) - (64 << 10);
/// The bytes for an item's protobuf tag and length.
const ITEM_OVERHEAD: usize = 6;

/// Splits items over several messages. An oversized item gets a message of its own.
pub fn split<T: Message>(items: impl IntoIterator<Item = T>) -> Vec<Vec<T>> {
    let mut parts = Vec::new();
    let mut bytes = MAX_ITEM_BYTES;
    for item in items {
        bytes += item.encoded_len() + ITEM_OVERHEAD;
        if bytes > MAX_ITEM_BYTES {
            parts.push(Vec::new());
            bytes = item.encoded_len() + ITEM_OVERHEAD;
        }
        parts.last_mut().expect("the first item begins a part").push(item);
    }
    parts
}

/// One page of a list: at most `limit` items, and no more than fit in a message. Returns the token of the last item if
/// more items follow, and an empty string otherwise.
pub fn page<R, T: Message>(
    rows: impl IntoIterator<Item = R>,
    limit: usize,
    describe: impl Fn(&R) -> T,
    token: impl Fn(&R) -> String,
) -> (Vec<T>, String) {
    let mut items = Vec::new();
    let mut bytes = 0;
    let mut last = None;

    for row in rows {
        let item = describe(&row);
        bytes += item.encoded_len() + ITEM_OVERHEAD;
        if let Some(last) = last.as_ref().filter(|_| items.len() >= limit || bytes > MAX_ITEM_BYTES) {
            return (items, token(last));
        }
        items.push(item);
        last = Some(row);
    }
    (items, String::new())
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{LivenessRequest, RelayedHeartbeat, SecretUse};

    use super::*;

    #[test]
    fn messages_are_split_below_4_mib() {
        let heartbeat = |worker: usize| RelayedHeartbeat { worker_id: "x".repeat(worker), heartbeat: None };
        let sizes: Vec<usize> = (0..200).map(|at| 30_000 + at).collect();
        let parts = split(sizes.iter().map(|size| heartbeat(*size)));
        assert_eq!(parts.iter().flatten().map(|item| item.worker_id.len()).collect::<Vec<_>>(), sizes);
        assert_eq!(parts.len(), 2);
        for heartbeats in parts {
            assert!(LivenessRequest { heartbeats }.encoded_len() <= 4 << 20);
        }
        assert_eq!(split([heartbeat(1), heartbeat(5 << 20), heartbeat(1)]).len(), 3);
        assert!(split([] as [RelayedHeartbeat; 0]).is_empty());
    }

    #[test]
    fn pages_end_by_number_and_by_size_and_lose_nothing() {
        let describe =
            |row: &usize| SecretUse { name: "x".repeat(100_000), version: *row as u64, ..Default::default() };
        let next = |after: usize, limit| page(after + 1..=100, limit, describe, usize::to_string);
        assert_eq!((next(0, 3).0.len(), next(0, 3).1.as_str()), (3, "3"));
        assert_eq!(next(97, 3).1, "", "nothing is left");
        let mut after = 0;
        let mut seen = Vec::new();
        loop {
            let (items, token) = next(after, usize::MAX);
            assert!(items.iter().map(Message::encoded_len).sum::<usize>() < 4 << 20);
            seen.extend(items.iter().map(|item| item.version));
            match token.parse() {
                Ok(last) => after = last,
                Err(_) => break,
            }
        }
        assert_eq!(seen, (1..=100).collect::<Vec<_>>());
    }
}
