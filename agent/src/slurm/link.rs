//! Delivers frames between two members once and in order, over connections that may break at any time. It does no I/O.
//!
//! Each side keeps a frame until the other has acknowledged it, and resends all unacknowledged frames on each new
//! connection. A packet has the sender's rank, the count of frames that the sender has received, a sequence number, and
//! the frame. A packet with an empty frame is a pure acknowledgement.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::protocol::Rank;

const HEADER: usize = 3 * size_of::<u64>();

pub struct Packet {
    pub sender: Rank,
    received: u64,
    number: u64,
    frame: Bytes,
}

impl Packet {
    pub fn decode(mut bytes: Bytes) -> Option<Self> {
        if bytes.len() < HEADER {
            return None;
        }
        let sender = usize::try_from(bytes.get_u64()).ok()?;
        let received = bytes.get_u64();
        let number = bytes.get_u64();
        Some(Self { sender, received, number, frame: bytes })
    }
}

pub struct Link {
    own_rank: Rank,
    unacknowledged: VecDeque<Bytes>,
    /// How many frames the peer has acknowledged, which is also the sequence number of the first unacknowledged one.
    acknowledged: u64,
    received: u64,
}

impl Link {
    pub fn new(own_rank: Rank) -> Self {
        Self { own_rank, unacknowledged: VecDeque::new(), acknowledged: 0, received: 0 }
    }

    /// Returns the packet for a new frame, which must not be empty.
    pub fn send(&mut self, frame: Bytes) -> Bytes {
        let packet = self.packet(self.acknowledged + self.unacknowledged.len() as u64, &frame);
        self.unacknowledged.push_back(frame);
        packet
    }

    /// The packets to send first on a new connection.
    pub fn resume(&self) -> impl Iterator<Item = Bytes> {
        let kept = (self.acknowledged..).zip(&self.unacknowledged).map(|(number, frame)| self.packet(number, frame));
        [self.acknowledgement()].into_iter().chain(kept)
    }

    /// Discards the frames that the packet acknowledges. Returns the packet's own frame if it is the next in sequence;
    /// the caller must then send an [`acknowledgement`](Self::acknowledgement).
    pub fn receive(&mut self, packet: Packet) -> Option<Bytes> {
        while self.acknowledged < packet.received && self.unacknowledged.pop_front().is_some() {
            self.acknowledged += 1;
        }

        let is_next = packet.number == self.received && !packet.frame.is_empty();
        self.received += u64::from(is_next);
        is_next.then_some(packet.frame)
    }

    pub fn acknowledgement(&self) -> Bytes {
        self.packet(0, &[])
    }

    /// Whether the peer has acknowledged every frame.
    pub fn is_delivered(&self) -> bool {
        self.unacknowledged.is_empty()
    }

    fn packet(&self, number: u64, frame: &[u8]) -> Bytes {
        let mut bytes = BytesMut::with_capacity(HEADER + frame.len());
        bytes.put_u64(self.own_rank as u64);
        bytes.put_u64(self.received);
        bytes.put_u64(number);
        bytes.put_slice(frame);
        bytes.freeze()
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    struct Side {
        link: Link,
        /// Its packets on the current connection.
        wire: VecDeque<Bytes>,
        sent: u8,
        got: Vec<u8>,
    }

    fn deliver(packet: Bytes, to: &mut Side) {
        if let Some(frame) = to.link.receive(Packet::decode(packet).unwrap()) {
            to.got.push(frame[0]);
            to.wire.push_back(to.link.acknowledgement());
        }
    }

    #[test]
    fn frames_arrive_once_and_in_order_however_connections_break() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut sides = [0, 1].map(|rank| Side { link: Link::new(rank), wire: [].into(), sent: 0, got: [].into() });
            let mut late = Vec::new();
            for _ in 0..250 {
                let at = random.random_range(0..2);
                match random.random_range(0..10) {
                    0 => {
                        for (rank, side) in sides.iter_mut().enumerate() {
                            late.extend(side.wire.pop_front().map(|packet| (packet, 1 - rank)));
                            side.wire = side.link.resume().collect();
                        }
                    }
                    1 => late.pop().into_iter().for_each(|(packet, to)| deliver(packet, &mut sides[to])),
                    2..5 => {
                        let side = &mut sides[at];
                        side.wire.push_back(side.link.send(vec![side.sent].into()));
                        side.sent += 1;
                    }
                    _ => sides[at].wire.pop_front().into_iter().for_each(|packet| deliver(packet, &mut sides[1 - at])),
                }
            }
            while let Some(at) = sides.iter().position(|side| !side.wire.is_empty()) {
                deliver(sides[at].wire.pop_front().unwrap(), &mut sides[1 - at]);
            }
            for at in [0, 1] {
                assert_eq!(sides[at].got, Vec::from_iter(0..sides[1 - at].sent), "seed {seed}");
                assert!(sides[at].link.is_delivered(), "seed {seed}");
            }
        }
    }
}
