//! The leader's loop sees submissions before they are proposed, and can add assignments to the same log entry.

use crate::{
    failover::slow_elections,
    nodes::{ADMIN, Cluster, soon, submission},
};
use hodei_raft::{Handle, Leadership};
use hodei_state::{
    command::{Command, CreateToken, Envelope, OpenSession, UseToken},
    ids::{Caller, JobId, Role, SessionId, TokenId, WorkerId},
    outcome::Outcome,
    registry::{AgentInfo, Capacity, SessionRef},
    score::Choice,
};

const SLOTS: u32 = 50;
const ON: SessionRef = SessionRef { worker: WorkerId(0x77), session: SessionId(0x5e) };

/// Registers a worker with [`SLOTS`] slots.
async fn worker(leader: &Handle) {
    let token = CreateToken { token: TokenId(9), role: Role::Agent, secret: [9; 32], ttl_ms: 3_600_000, uses: 1 };
    let used = UseToken {
        secret: [9; 32],
        role: Role::Agent,
        nonce: [9; 16],
        key: [9; 32],
        id: ON.worker.0,
        address: String::new(),
        version: "0".into(),
        feature_level: 1,
    };
    let info = AgentInfo { capacity: Capacity { slots: SLOTS, ..Capacity::default() }, ..AgentInfo::default() };
    let open = OpenSession { on: ON, previous: None, info, adopted: vec![], dead: vec![] };
    let (node, agent) = (leader.node_id(), Caller::Agent(ON.worker));
    for (caller, command) in [
        (ADMIN, Command::CreateToken(token)),
        (Caller::Node(node), Command::UseToken(used)),
        (agent, Command::OpenSession(Box::new(open))),
        (agent, Command::AttachWorker { worker: ON, stream: 1, gateway: node }),
    ] {
        let reply = leader.propose(Envelope { caller, command }, soon()).await.unwrap();
        assert!(!matches!(reply.outcome, Outcome::Refused(_)), "{reply:?}");
    }
}

#[tokio::test]
async fn an_assignment_goes_into_the_entry_of_its_submission() {
    let cluster = Cluster::start(3, slow_elections).await;
    let id = cluster.leader().await;
    let leader = cluster.node(id).clone();
    let Leadership::Leading { term } = *leader.leadership().borrow() else { panic!("it leads") };
    let mut upcoming = leader.upcoming();
    worker(&leader).await;
    // An entry waits only for a moment, so on a busy machine an assignment may come too late for it.
    for job in 1..=SLOTS {
        let mut write = tokio::spawn({
            let leader = leader.clone();
            async move { leader.propose(submission(job.into(), 16), soon()).await }
        });
        let job = JobId(job.into());
        let early = tokio::select! {
            biased;
            newest = upcoming.wait_for(Option::is_some) => {
                assert!(newest.unwrap().as_ref().unwrap().next_state().job(job).is_some());
                None
            }
            written = &mut write => Some(written),
        };
        let assign = Command::Assign { job, attempt: 1, on: ON, heartbeat: 1, choice: Choice::default() };
        let outcomes = leader.propose_in_term(term, vec![assign], soon()).await.unwrap();
        let [Outcome::Assigned { attempt }] = outcomes[..] else { panic!("{outcomes:?}") };
        let written = match early {
            Some(written) => written,
            None => write.await,
        };
        let written = written.unwrap().unwrap();
        if attempt.fence == written.position.index {
            return cluster.shutdown().await;
        }
    }
    panic!("every assignment made an entry of its own");
}
