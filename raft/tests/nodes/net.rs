//! The network between replicas: loopback connections through relays that can delay or cut them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    sync::Arc,
};

use hodei_raft::Dialer;
use hodei_state::ids::NodeId;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split},
    net::{TcpSocket, TcpStream},
    sync::watch,
};
use tonic::transport::{Channel, Endpoint};

/// Most bytes that a relay buffers in each direction.
const WINDOW: usize = 64 << 10;
/// The id of callers that are no replicas.
const STRANGER: NodeId = 0;

/// How often the connections of each node were closed, or [`DEAD`].
type Cuts = BTreeMap<NodeId, u32>;

/// Marks a node whose new connections are closed too.
const DEAD: u32 = u32::MAX;

/// One direction of a connection between two replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Flow {
    /// From the first replica, which opened the connection, to the second.
    Requests(NodeId, NodeId),
    /// From the second replica back to the first.
    Answers(NodeId, NodeId),
}

/// Where each replica listens, and which traffic is blocked.
#[derive(Default)]
pub struct Net {
    addresses: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// Channels by caller and target. They are dropped when the address of the target changes.
    channels: Mutex<BTreeMap<(NodeId, NodeId), Channel>>,
    /// Nodes to which no new connection can be opened.
    unreachable: Mutex<BTreeSet<NodeId>>,
    /// The sockets of dead nodes. They do not listen, and keep other tests from listening at their ports.
    dead: Mutex<Vec<TcpSocket>>,
    held: watch::Sender<BTreeSet<Flow>>,
    cuts: watch::Sender<Cuts>,
}

impl Net {
    /// Does what a kernel does when a node's process dies: closes its connections and refuses new ones.
    pub fn dies(&self, node: NodeId) {
        let nobody = TcpSocket::new_v4().unwrap();
        nobody.bind(([127, 0, 0, 1], 0).into()).unwrap();
        self.addresses.lock().insert(node, nobody.local_addr().unwrap());
        self.dead.lock().push(nobody);
        self.channels.lock().retain(|(_, to), _| *to != node);
        self.cuts.send_modify(|cuts| _ = cuts.insert(node, DEAD));
    }

    /// Closes the connections of a node. New ones can be opened.
    pub fn cut(&self, node: NodeId) {
        self.cuts.send_modify(|cuts| *cuts.entry(node).or_default() += 1);
    }

    /// Allows or refuses new connections to a node. Existing connections stay.
    pub fn set_reachable(&self, node: NodeId, reachable: bool) {
        let mut unreachable = self.unreachable.lock();
        if reachable {
            unreachable.remove(&node)
        } else {
            unreachable.insert(node)
        };
    }

    /// Delays all data of these flows until [`Net::release`]. Nothing is lost.
    pub fn hold(&self, flows: impl IntoIterator<Item = Flow>) {
        self.held.send_modify(|held| held.extend(flows));
    }

    /// Delivers the delayed data of these flows, and delays them no longer.
    pub fn release(&self, flows: impl IntoIterator<Item = Flow>) {
        let flows: BTreeSet<Flow> = flows.into_iter().collect();
        self.held.send_modify(|held| held.retain(|flow| !flows.contains(flow)));
    }

    /// The dialer of a node.
    pub fn dialer_of(self: &Arc<Self>, node: NodeId) -> Arc<NodeDialer> {
        Arc::new(NodeDialer { net: Arc::clone(self), from: node })
    }

    pub(super) fn is_at(&self, node: NodeId, address: SocketAddr) {
        self.addresses.lock().insert(node, address);
    }

    pub(super) fn is_gone(&self, node: NodeId) {
        self.addresses.lock().remove(&node);
        self.channels.lock().retain(|(_, to), _| *to != node);
    }

    fn channel_from(&self, from: NodeId, to: NodeId) -> Option<Channel> {
        if self.unreachable.lock().contains(&to) {
            return None;
        }
        let address = *self.addresses.lock().get(&to)?;
        let connect = || {
            let (held, cuts) = (self.held.subscribe(), self.cuts.subscribe());
            let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
            endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
                relay(address, (from, to), held.clone(), cuts.clone())
            }))
        };
        Some(self.channels.lock().entry((from, to)).or_insert_with(connect).clone())
    }
}

impl Dialer for Net {
    fn channel(&self, node: NodeId) -> Option<Channel> {
        self.channel_from(STRANGER, node)
    }
}

/// Connects one node to the others.
pub struct NodeDialer {
    net: Arc<Net>,
    from: NodeId,
}

impl Dialer for NodeDialer {
    fn channel(&self, node: NodeId) -> Option<Channel> {
        self.net.channel_from(self.from, node)
    }
}

/// Connects to the node and copies data in both directions, until both sides have closed or the connection is cut.
async fn relay(
    address: SocketAddr,
    (from, to): (NodeId, NodeId),
    held: watch::Receiver<BTreeSet<Flow>>,
    mut cuts: watch::Receiver<Cuts>,
) -> io::Result<TokioIo<DuplexStream>> {
    let count = move |cuts: &Cuts| [from, to].map(|node| cuts.get(&node).copied());
    let cuts_before = count(&cuts.borrow());
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let (theirs, ours) = duplex(WINDOW);
    tokio::spawn(async move {
        let ((requests, answers), (server, client)) = (split(ours), stream.into_split());
        let requests = pass(requests, client, Flow::Requests(from, to), held.clone());
        let answers = pass(server, answers, Flow::Answers(from, to), held);
        tokio::select! {
            biased;
            _ = cuts.wait_for(|cuts| count(cuts) != cuts_before || cuts_before.contains(&Some(DEAD))) => {}
            _ = async { tokio::join!(requests, answers) } => {}
        }
    });
    Ok(TokioIo::new(theirs))
}

async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    flow: Flow,
    mut held: watch::Receiver<BTreeSet<Flow>>,
) {
    let mut buffer = vec![0; WINDOW];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        let passes = held.wait_for(|held| !held.contains(&flow)).await.is_ok();
        if !passes || to.write_all(&buffer[..count]).await.is_err() {
            break;
        }
    }
    // This fails only if the other side is gone, too.
    let _ = to.shutdown().await;
}
