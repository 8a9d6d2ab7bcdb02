//! The address book: the last known addresses of the other members, in `peers.toml`.

use std::collections::BTreeMap;

use hodei_state::ids::NodeId;
use serde::{Deserialize, Serialize};

/// Addresses by node id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddressBook {
    /// Keyed by the id in decimal, because TOML keys must be strings.
    #[serde(default)]
    members: BTreeMap<String, Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    address: String,
    /// The node's start counter when it advertised this address, or 0 if unknown.
    start_counter: u64,
}

impl AddressBook {
    /// Creates a book from the addresses that another node has reported, leaving out `me`. They get start counter 0, so
    /// any address that a node advertises itself replaces them.
    pub fn of<'a>(members: impl IntoIterator<Item = (&'a NodeId, &'a String)>, me: NodeId) -> Self {
        let mut book = Self::default();
        for (&node, address) in members {
            if node != me {
                book.learn(node, address, 0);
            }
        }
        book
    }

    /// Records an address unless a newer one is known. Returns whether anything changed.
    pub fn learn(&mut self, node: NodeId, address: &str, start_counter: u64) -> bool {
        let entry = Entry { address: address.to_owned(), start_counter };
        match self.members.get(&node.to_string()) {
            // On a tie the known address stays, so counter 0 never replaces an entry.
            Some(known) if start_counter <= known.start_counter => false,
            _ => {
                self.members.insert(node.to_string(), entry);
                true
            }
        }
    }

    /// Removes a node. Returns whether it was known.
    pub fn forget(&mut self, node: NodeId) -> bool {
        self.members.remove(&node.to_string()).is_some()
    }

    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.members.get(&node.to_string()).map(|entry| entry.address.as_str())
    }

    /// All nodes with their addresses and start counters.
    pub fn entries(&self) -> impl Iterator<Item = (NodeId, &str, u64)> {
        self.members
            .iter()
            .filter_map(|(node, entry)| Some((node.parse().ok()?, entry.address.as_str(), entry.start_counter)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_start_says_where_a_node_is() {
        let mut book = AddressBook::default();
        assert!(book.learn(2, "a:1", 0));
        assert!(!book.learn(2, "b:1", 0), "hearsay does not replace hearsay");
        assert!(book.learn(2, "c:1", 3));
        assert!(!book.learn(2, "d:1", 3));
        assert!(!book.learn(2, "d:1", 2));
        assert_eq!(book.address(2), Some("c:1"));
        let text = toml::to_string(&book).unwrap();
        assert_eq!(toml::from_str::<AddressBook>(&text).unwrap(), book);
        assert!(book.forget(2) && book.address(2).is_none());
    }
}
