//! Shares a node's space among the users, so that one user's files never stop the others.
//!
//! Only [kept](hodei_scheduler::Holdings) bytes count, because the leader frees all others when the space is used up.
//! A user above an equal share meets two limits:
//!
//! | kept bytes fill | such a user gets |
//! | --- | --- |
//! | 80 % of the node's space | no uploads, and no new jobs that return files |
//! | 90 % of what its disk can hold | no files of running jobs stored either: they wait on their workers |
//!
//! Users below their share may together exceed the node's space. So a share is never larger than what the disk has left,
//! and some of the disk always remains for the next user.
//!
//! An upload in parts is admitted once. It then has a reservation, which later uploads must leave free on the disk.

use std::{collections::BTreeMap, time::Duration};

use hodei_proto::v1::PartUpload;
use hodei_state::{files::Digest, ids::UserId};
use tokio::time::Instant;

const UPLOADS_PERCENT: u64 = 80;
const RUNNING_JOBS_PERCENT: u64 = 90;
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Further uploads get no reservation.
const MAX_RESERVATIONS: usize = 4_096;

/// On whose behalf a bundle or a part is stored. Repairs and batches of small bundles have no owner.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sender {
    pub owner: Option<UserId>,
    pub is_job: bool,
    /// All zero for a whole bundle.
    pub part: PartUpload,
}

impl Sender {
    /// A sender without an owner, whose upload already has these bytes.
    pub fn after(earlier_bytes: u64) -> Self {
        Self { part: PartUpload { earlier_bytes, ..PartUpload::default() }, ..Self::default() }
    }

    /// The bytes that follow a part of this size.
    pub fn later_bytes(&self, size: u64) -> u64 {
        self.part.total_bytes.saturating_sub(self.part.earlier_bytes.saturating_add(size))
    }
}

/// The space for the parts of an upload that have not begun to arrive.
struct Reservation {
    owner: Option<UserId>,
    upload_id: u64,
    /// The end of the furthest part so far.
    position: u64,
    bytes: u64,
    last_part: Digest,
    last_part_at: Instant,
}

#[derive(Default)]
pub(crate) struct Shares {
    capacity: u64,
    /// What the disk could hold without a limit.
    disk_capacity: u64,
    /// As last measured, and what has been stored since.
    kept: BTreeMap<Option<UserId>, u64>,
    /// What the transfers in progress will still write.
    incoming: BTreeMap<Option<UserId>, u64>,
    /// The oldest first.
    reservations: Vec<Reservation>,
}

impl Shares {
    pub fn record_measurement(&mut self, limit: u64, disk_capacity: u64, kept: BTreeMap<Option<UserId>, u64>) {
        // A capacity of 0 means that nothing was measured yet.
        self.disk_capacity = disk_capacity.max(1);
        self.capacity = limit.min(self.disk_capacity);
        self.kept = kept;
    }

    pub fn add_incoming(&mut self, owner: Option<UserId>, bytes: u64) {
        *self.incoming.entry(owner).or_default() += bytes;
    }

    pub fn remove_incoming(&mut self, owner: Option<UserId>, bytes: u64) {
        *self.incoming.entry(owner).or_default() -= bytes;
    }

    pub fn add_kept(&mut self, owner: Option<UserId>, bytes: u64) {
        *self.kept.entry(owner).or_default() += bytes;
    }

    /// Whether kept bytes have nearly filled the space, so that the shares apply.
    pub fn is_tight(&self) -> bool {
        exceeds(self.kept.values().sum(), UPLOADS_PERCENT, self.capacity)
    }

    /// The users whose uploads are refused for what is already stored.
    pub fn over_share(&self) -> Vec<UserId> {
        let share = self.share(&self.kept);
        let users = self.kept.iter().filter(|(_, bytes)| **bytes > share && self.is_tight());
        users.filter_map(|(user, _)| *user).collect()
    }

    /// If a new upload must be refused, returns the bytes that its owner holds and an equal share.
    pub fn refusal(&self, sender: &Sender, size: u64) -> Option<(u64, u64)> {
        let mut held = self.kept.clone();
        let reserved = self.reservations.iter().map(|reservation| (&reservation.owner, &reservation.bytes));
        for (owner, bytes) in self.incoming.iter().chain(reserved) {
            let sum = held.entry(*owner).or_default();
            *sum = sum.saturating_add(*bytes);
        }

        // An upload that has come from another node does not crowd itself out.
        let own = held.get(&Some(sender.owner?))?.saturating_sub(sender.part.earlier_bytes);
        let is_short = if sender.is_job {
            // Parts arrive in any order, so each one must leave space for the whole upload.
            let upload = size.max(sender.part.total_bytes);
            exceeds(sum(&held).saturating_add(upload), RUNNING_JOBS_PERCENT, self.disk_capacity)
        } else {
            exceeds(sum(&held).saturating_sub(sender.part.earlier_bytes), UPLOADS_PERCENT, self.capacity)
        };
        let share = self.share(&held);
        (is_short && own > share).then_some((own, share))
    }

    /// One share stays free for a user who holds nothing yet.
    fn share(&self, held: &BTreeMap<Option<UserId>, u64>) -> u64 {
        let users = held.iter().filter(|(user, bytes)| user.is_some() && **bytes > 0).count();
        (self.capacity / (users as u64 + 1)).min(self.disk_capacity.saturating_sub(sum(held)))
    }

    fn position_of(&self, sender: &Sender) -> Option<usize> {
        self.reservations.iter().position(|it| (it.owner, it.upload_id) == (sender.owner, sender.part.upload_id))
    }

    pub fn has_reservation(&self, sender: &Sender) -> bool {
        self.position_of(sender).is_some()
    }

    /// The bytes that are reserved for the uploads that began before this one.
    pub fn reserved_before(&self, sender: &Sender) -> u64 {
        let earlier = &self.reservations[..self.position_of(sender).unwrap_or(self.reservations.len())];
        earlier.iter().fold(0, |sum, reservation| sum.saturating_add(reservation.bytes))
    }

    /// Creates or renews the reservation for the parts after this one.
    pub fn reserve(&mut self, sender: &Sender, last_part: Digest, size: u64) {
        let PartUpload { upload_id, earlier_bytes, total_bytes, .. } = sender.part;
        let index = self.position_of(sender);
        let position = earlier_bytes.saturating_add(size).max(index.map_or(0, |at| self.reservations[at].position));
        let bytes = total_bytes.saturating_sub(position).min(self.capacity);

        let renewed =
            Reservation { owner: sender.owner, upload_id, position, bytes, last_part, last_part_at: Instant::now() };
        match index {
            Some(index) => self.reservations[index] = renewed,
            None if upload_id != 0 && self.reservations.len() < MAX_RESERVATIONS => self.reservations.push(renewed),
            None => {}
        }
    }

    /// Ends the reservations of uploads that are silent, or whose last part belongs to a bundle now.
    pub fn end_reservations(&mut self, is_joined: impl Fn(&Digest) -> bool) {
        self.reservations.retain(|it| it.last_part_at.elapsed() < RESERVATION_TIMEOUT && !is_joined(&it.last_part));
    }
}

fn sum(held: &BTreeMap<Option<UserId>, u64>) -> u64 {
    held.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
}

fn exceeds(bytes: u64, percent: u64, capacity: u64) -> bool {
    capacity > 0 && u128::from(bytes) * 100 >= u128::from(capacity) * u128::from(percent)
}
