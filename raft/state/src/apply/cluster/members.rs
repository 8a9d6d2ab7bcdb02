//! Commands for the cluster and its members.

use crate::{
    apply::{Context, Result, attempts::sessions::without_stream},
    command::{Init, NodeHello, ReplaceNode, RetireNode, validate},
    format::{extensions::RowExtensions, invalid::check},
    model::{
        access::{CONFINEMENT_LEVEL, Rights},
        events::Event,
        flapping::SetAsidePolicy,
        ids::{Caller, Millis, NodeId},
        limit::CANONICAL_NAMES_LEVEL,
        outcome::{Outcome, Refusal},
        registry::{Cluster, Identity, Member},
        score::Weights,
    },
    state::State,
};

const FIRST_NODE: NodeId = 1;

/// What a node reports when it joins.
pub(in crate::apply) struct NewNode<'a> {
    pub(in crate::apply) key: [u8; 32],
    pub(in crate::apply) address: &'a str,
    pub(in crate::apply) version: &'a str,
    pub(in crate::apply) feature_level: u32,
    pub(in crate::apply) replaces: Option<(NodeId, [u8; 16])>,
}

impl State {
    /// Creates the cluster, its first member and its first administrator. Works only once. The caller is the first
    /// member, which has no identity yet.
    pub(in crate::apply) fn initialise(&mut self, context: Context, init: &Init) -> Result {
        if context.caller != Caller::Node(FIRST_NODE) {
            return Err(Refusal::NotAllowed { caller: context.caller });
        }
        if let Some(cluster) = self.cluster() {
            let same = cluster.id == init.cluster && self.member(FIRST_NODE).is_some_and(|node| node.key == init.key);
            return if same { Ok(Outcome::Unchanged) } else { Err(Refusal::WrongClusterState) };
        }
        validate::node(&init.address, &init.version)?;
        check((1..=2000).contains(&init.ca.len()), "ca", "a certificate of at most 2,000 bytes")?;
        check(init.feature_level > 0, "feature_level", "at least 1")?;

        self.put_cluster(Cluster {
            id: init.cluster,
            ca_bundle: vec![init.ca.clone()],
            feature_level: init.feature_level,
            next_node_id: FIRST_NODE + 1,
            weights: Weights::default(),
            set_aside: SetAsidePolicy::default(),
            recovered_at: None,
            extensions: RowExtensions::default(),
        });
        self.add_member(Member {
            id: FIRST_NODE,
            address: init.address.clone(),
            start_counter: 0,
            key: init.key,
            version: init.version.clone(),
            feature_level: init.feature_level,
            joined_at: self.stamp(),
            removed_at: None,
            replaces: None,
            replaced_by: None,
        });

        let (admin, key) = init.admin;
        self.put_identity(Identity::new(Caller::Admin(admin), key, self.stamp()));
        if init.feature_level >= CONFINEMENT_LEVEL {
            self.put_rights(Rights::Private);
        }
        self.emit(&Event::ClusterInitialised);
        Ok(Outcome::Done)
    }

    /// Adds a member under an id that no node has had before.
    pub(in crate::apply) fn admit_node(&mut self, new: &NewNode<'_>) -> Result<NodeId> {
        let cluster = self.cluster().cloned().ok_or(Refusal::WrongClusterState)?;
        validate::node(new.address, new.version)?;
        if new.feature_level < cluster.feature_level {
            return Err(Refusal::FeatureLevel { offered: new.feature_level, required: cluster.feature_level });
        }

        let id = cluster.next_node_id;
        self.put_cluster(Cluster { next_node_id: id.saturating_add(1), ..cluster });
        self.add_member(Member {
            id,
            address: new.address.to_owned(),
            start_counter: 0,
            key: new.key,
            version: new.version.to_owned(),
            feature_level: new.feature_level,
            joined_at: self.stamp(),
            removed_at: None,
            replaces: new.replaces,
            replaced_by: None,
        });
        Ok(id)
    }

    /// Replaces a member that has lost Raft data by the same node under a new id. Each member can be replaced only
    /// once; only a repetition of the same request succeeds again. The old id is revoked at once. The membership loop
    /// later swaps the voters.
    pub(in crate::apply) fn replace_node(&mut self, replace: &ReplaceNode) -> Result {
        let node = replace.node;
        let nonce = replace.nonce;
        let cluster = self.cluster().ok_or(Refusal::WrongClusterState)?.id;
        let old = self.member(node).ok_or(Refusal::UnknownNode { node })?.clone();

        // The member was already replaced. If this is the same request, its answer was lost, so answer again.
        if let Some(new) = old.replaced_by.and_then(|id| self.member(id)) {
            let same = new.key == replace.key && new.replaces == Some((node, nonce));
            let issued = Caller::Node(new.id);
            return if same && !self.is_revoked(issued) {
                Ok(Outcome::Enrolled { issued, cluster })
            } else {
                Err(Refusal::CallerRevoked { caller: Caller::Node(node) })
            };
        }

        // The new identity needs a key that no node, agent or user has had.
        check(!self.is_key_known(replace.key), "key", "a key that is not already in use")?;
        let id = self.admit_node(&NewNode {
            key: replace.key,
            address: &replace.address,
            version: &replace.version,
            feature_level: replace.feature_level,
            replaces: Some((node, nonce)),
        })?;

        self.retire(Member { replaced_by: Some(id), ..old });
        self.emit(&Event::NodeReplaced { node, replacement: id });
        self.detach_workers_of(node);
        Ok(Outcome::Enrolled { issued: Caller::Node(id), cluster })
    }

    /// Removes the old id of a member that lost its disk and has joined again under a new id. The votes and log entries
    /// of the old id are lost. That is safe, because no node can use the old id any more.
    pub(in crate::apply) fn retire_node(&mut self, retire: &RetireNode) -> Result {
        let node = retire.node;
        let newcomer = retire.new_id;
        // Since the leader proposed this, either member may have been removed or have changed its address.
        let Some(old) = self.predecessor_at_address(newcomer).filter(|old| old.id == node) else {
            return Ok(Outcome::Unchanged);
        };

        // Leave `replaced_by` unset. It would redirect requests for job logs to the new member, which has none of them.
        self.retire(old.clone());
        self.emit(&Event::NodeReplaced { node, replacement: newcomer });
        self.detach_workers_of(node);
        Ok(Outcome::Done)
    }

    pub(in crate::apply) fn add_member(&mut self, member: Member) {
        self.put_identity(Identity::new(Caller::Node(member.id), member.key, member.joined_at));
        self.put_member(member);
    }

    /// Records the address, version and feature level that a node reports after a start. Late reports of earlier starts
    /// are ignored.
    pub(in crate::apply) fn node_hello(&mut self, hello: &NodeHello) -> Result {
        let member = self.member(hello.node).ok_or(Refusal::UnknownNode { node: hello.node })?;
        if hello.start_counter <= member.start_counter {
            return Ok(Outcome::Unchanged);
        }

        validate::node(&hello.address, &hello.version)?;
        let required = self.feature_level();
        if hello.feature_level < required {
            return Err(Refusal::FeatureLevel { offered: hello.feature_level, required });
        }

        let mut member = member.clone();
        member.address.clone_from(&hello.address);
        member.version.clone_from(&hello.version);
        member.start_counter = hello.start_counter;
        member.feature_level = hello.feature_level;
        self.put_member(member);
        self.emit(&Event::NodeStarted { node: hello.node });
        Ok(Outcome::Done)
    }

    /// Removes a node permanently: its requests are refused, and its id is never reused. Workers whose streams the node
    /// held are disconnected, because the node can no longer report that itself.
    pub(in crate::apply) fn remove_node(&mut self, context: Context, node: NodeId) -> Result {
        let member = self.member(node).ok_or(Refusal::UnknownNode { node })?;
        if member.removed_at.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if self.members().filter(|member| member.removed_at.is_none()).count() <= 1 {
            return Err(Refusal::LastMember);
        }

        self.retire(member.clone());
        self.emit(&Event::NodeRemoved { node, by: context.caller });
        self.detach_workers_of(node);
        Ok(Outcome::Done)
    }

    fn retire(&mut self, member: Member) {
        let now = self.stamp();
        self.revoke(Caller::Node(member.id), now);
        self.put_member(Member { removed_at: Some(now), ..member });
    }

    fn detach_workers_of(&mut self, node: NodeId) {
        let held: Vec<_> = self.workers().filter(|worker| worker.gateway == Some(node)).cloned().collect();
        for worker in held {
            let id = worker.id;
            self.put_worker(without_stream(worker));
            self.emit(&Event::WorkerDetached { worker: id });
        }
    }

    /// Revokes an identity. Its requests are refused from now on, and its key cannot be registered under another id.
    pub(in crate::apply) fn revoke(&mut self, party: Caller, now: Millis) {
        if let Some(identity) = self.identity(party) {
            let identity = Identity { revoked_at: Some(now), ..identity.clone() };
            self.put_identity(identity);
        }
    }

    /// Raises the feature level, but only if every member supports the new level. The level never falls.
    pub(in crate::apply) fn set_feature_level(&mut self, context: Context, level: u32) -> Result {
        let cluster = self.cluster().ok_or(Refusal::WrongClusterState)?;
        if level <= cluster.feature_level {
            return Ok(Outcome::Unchanged);
        }
        let lowest =
            self.members().filter(|member| member.removed_at.is_none()).map(|member| member.feature_level).min();
        if let Some(offered) = lowest
            && offered < level
        {
            return Err(Refusal::FeatureLevel { offered, required: level });
        }

        let renames_limits = (cluster.feature_level + 1..=level).contains(&CANONICAL_NAMES_LEVEL);
        let cluster = Cluster { feature_level: level, ..cluster.clone() };
        self.put_cluster(cluster);
        if renames_limits {
            self.canonicalize_limits();
        }
        self.emit(&Event::FeatureLevelRaised { level, by: context.caller });
        if level >= CONFINEMENT_LEVEL && self.rights() == Rights::Shared {
            self.set_rights(context, Rights::Private)?;
        }
        Ok(Outcome::Done)
    }
}
