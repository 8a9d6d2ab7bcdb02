//! S6: a token admits as many parties as it has uses. S17: a request that certainly failed has no effect on a token.
//!
//! A *party* is a client that enrolls. Its nonce and its key identify it.
//!
//! ```text
//! create token t with one use     ok
//! party A enrolls with t          ok
//! party B enrolls with t          ok           <- the token was used up
//! ```
//!
//! - A party that repeats its request with the same nonce and key is admitted again, with the same identity.
//! - A token admits nobody new after it was revoked or has expired. A wrong clock of one node does not make a token
//!   expire.
//! - Two tokens never give out the same identity.
//! - A token whose creation failed admits nobody. A failed enrolment does not use a token up, and a failed
//!   revocation does not revoke it.

use std::collections::{BTreeMap, BTreeSet};

use super::{Judge, timeline};
use crate::history::{Enroll, EnrollReply, Evidence, Fault, Note, Op, Outcome, Reply, Request};

/// The error codes of a node that is unavailable. They say nothing about the token.
const UNAVAILABLE_CODES: [&str; 2] = ["no_quorum", "not_ready"];

/// How far the cluster's time may be behind while all clocks are right. A new leader asks other nodes for the time.
const MAX_CLOCK_LAG_NS: u64 = 1_000_000_000;

/// How long the cluster's time may have stood still after a clock went back. This is longer than any outage.
const MAX_CLOCK_STALL_NS: u64 = 60_000_000_000;

/// What the history says about a token.
#[derive(Default)]
struct Token<'a> {
    uses: Option<u32>,
    ttl_ns: Option<u64>,
    /// The first acknowledged revocation.
    revoked: Option<Op<'a>>,
    made: Vec<Op<'a>>,
    revocations: Vec<Op<'a>>,
    enrolments: Vec<(Op<'a>, &'a Enroll)>,
}

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let tokens = tokens(evidence);
    let clocks = Clocks::of(evidence);
    for (id, token) in &tokens {
        judge.judged(token.enrolments.len());
        check_uses(judge, id, token);
        check_failed_requests(judge, id, token, &clocks);
        for (op, enroll) in &token.enrolments {
            check_repetition(judge, id, token, op, enroll);
            check_expiry(judge, (id, token), op, enroll, &clocks);
        }
    }

    summarize(evidence, judge, &tokens);
    check_separate_identities(judge, &tokens);
    check_revocation_events(evidence, judge, &tokens);
}

/// Groups the operations on tokens by the token's id.
fn tokens(evidence: &Evidence) -> BTreeMap<&str, Token<'_>> {
    let mut tokens: BTreeMap<&str, Token<'_>> = BTreeMap::new();
    for op in evidence.ops() {
        match op.request {
            Request::CreateToken(created) => {
                let token = tokens.entry(op.key).or_default();
                token.uses = Some(created.uses);
                token.ttl_ns = created.ttl_ms.map(|millis| millis.saturating_mul(1_000_000));
                token.made.push(op);
            }
            Request::RevokeToken => {
                let token = tokens.entry(op.key).or_default();
                token.revocations.push(op);
                token.revoked = token.revoked.or(op.reply().map(|_| op));
            }
            Request::Enroll(enroll) => tokens.entry(op.key).or_default().enrolments.push((op, enroll)),
            _ => {}
        }
    }
    tokens
}

/// Adds the counts of admissions and races to the report. A run has tested S6 only if it has at least one of each.
fn summarize(evidence: &Evidence, judge: &mut Judge<'_>, tokens: &BTreeMap<&str, Token<'_>>) {
    let admitted =
        tokens.values().flat_map(|token| &token.enrolments).filter(|(op, _)| admission(op).is_some()).count();
    let raced = tokens.values().filter(|token| is_race(&token.enrolments)).count();
    let across = raced_across_cuts(evidence);
    judge.remark(format!(
        "admitted: {admitted}, tokens that several parties raced for: {raced}, on both sides of a cut: {across}"
    ));

    if admitted == 0 {
        judge.missing("S6", "nobody was let in");
    }
    if raced == 0 {
        judge.missing("S6", "no two parties wanted one token at once");
    }
}

/// What faults have done to the cluster's time, by which tokens expire. A new leader continues with the time of the
/// last log entry or with the lower median of a majority's clocks, whichever is later.
struct Clocks {
    /// When a clock first went back. From then on the cluster's time may stand still when the leader changes, and catch
    /// up later.
    back_ns: u64,
    /// Periods (from, to) in which so many clocks were wrong at once that the cluster's time may have jumped.
    jumps: Vec<(u64, u64)>,
}

impl Clocks {
    fn of(evidence: &Evidence) -> Self {
        let faults = timeline::faults(evidence).0;
        let clock_faults: Vec<_> = faults.iter().filter(|period| period.fault.kind.starts_with("clock")).collect();
        let first_step_back =
            clock_faults.iter().filter(|jump| !jump.fault.kind.ends_with("_ahead")).map(|jump| jump.from_ns).min();

        // A fault may be recorded shortly before or after it happens.
        let end = |jump: &timeline::FaultPeriod<'_>| {
            jump.to_ns.map_or(u64::MAX, |to_ns| to_ns.saturating_add(MAX_CLOCK_LAG_NS))
        };

        // The period in which the cluster's time may jump, given the clock faults that are active at `at_ns`.
        let time_jump = |at_ns: u64| {
            let active = || clock_faults.iter().filter(move |jump| jump.from_ns <= at_ns && at_ns < end(jump));
            let wrong: BTreeSet<u64> = active().flat_map(|jump| jump.fault.nodes.iter().copied()).collect();
            let to_ns = active().map(|jump| end(jump)).max().unwrap_or(u64::MAX);

            // The lower median of a majority moves only if `enough` of its clocks are wrong.
            let majority = timeline::members_at(evidence, at_ns).unwrap_or_default().len() / 2 + 1;
            let enough = majority - (majority - 1) / 2;
            (wrong.len() >= enough).then_some((at_ns.saturating_sub(MAX_CLOCK_LAG_NS), to_ns))
        };

        Self {
            back_ns: first_step_back.map_or(u64::MAX, |at_ns| at_ns.saturating_sub(MAX_CLOCK_LAG_NS)),
            jumps: clock_faults.iter().filter_map(|jump| time_jump(jump.from_ns)).collect(),
        }
    }

    /// Whether the cluster's time may have jumped between two moments.
    fn may_have_jumped(&self, from_ns: u64, to_ns: u64) -> bool {
        self.jumps.iter().any(|(from, to)| *from <= to_ns && from_ns <= *to)
    }
}

/// A token that has expired admits nobody new.
fn check_expiry(judge: &mut Judge<'_>, (id, token): (&str, &Token<'_>), op: &Op<'_>, enroll: &Enroll, clocks: &Clocks) {
    let created_ns = token.made.iter().filter(|made| made.reply().is_some()).filter_map(|made| made.to_ns).min();
    let (Some(created_ns), Some(ttl_ns), Some(to_ns), Some(_)) = (created_ns, token.ttl_ns, op.to_ns, admission(op))
    else {
        return;
    };

    let expired_ns = created_ns.saturating_add(ttl_ns).saturating_add(MAX_CLOCK_LAG_NS);
    let mut same_nonce = token.enrolments.iter().filter(|(_, other)| other.nonce == enroll.nonce);
    // A party whose first answer was lost may have been admitted in time.
    let is_repetition = same_nonce.any(|(other, earlier)| {
        other.from_ns < expired_ns && !other.failed() && earlier.public_key == enroll.public_key
    });

    if op.from_ns >= expired_ns && !is_repetition && to_ns < clocks.back_ns {
        let text = format!("token {id} admitted a client after it had expired");
        judge.invalid(format!("{}: {text}", judge.answer_line(op)));
    }
}

/// Whether two parties used the token at the same time.
fn is_race(enrolments: &[(Op<'_>, &Enroll)]) -> bool {
    pairs(enrolments).next().is_some()
}

/// Pairs of enrolments of different parties that overlap in time.
fn pairs<'a, 'b>(enrolments: &'b [(Op<'a>, &'a Enroll)]) -> impl Iterator<Item = [&'b Op<'a>; 2]> {
    enrolments.iter().enumerate().flat_map(|(i, (one, by))| {
        let meets = |two: &Op<'_>| one.to_ns.is_none_or(|to| two.from_ns < to);
        let others = enrolments[i + 1..].iter().filter(move |(two, other)| by.nonce != other.nonce && meets(two));
        others.map(move |(two, _)| [one, two])
    })
}

/// How many tokens were used at the same time by parties on both sides of a network cut.
pub fn raced_across_cuts(evidence: &Evidence) -> usize {
    // A fault that kills the majority also leaves a minority, but it is no network cut: it does not act on the
    // minority's nodes.
    let is_cut = |fault: &Fault| fault.minority.iter().all(|node| fault.nodes.contains(node));
    let cuts: Vec<_> = timeline::faults(evidence).0.into_iter().filter(|cut| is_cut(cut.fault)).collect();

    let is_across = |cut: &timeline::FaultPeriod<'_>, pair: &[&Op<'_>; 2]| {
        let during = |op: &&Op<'_>| cut.from_ns <= op.from_ns && cut.to_ns.is_none_or(|to_ns| op.from_ns < to_ns);
        let [one, other] = pair.map(|op| op.node.is_some_and(|node| cut.fault.minority.contains(&node)));
        one != other && pair.iter().all(during)
    };
    let has_race_across =
        |enrolments: &[(Op<'_>, &Enroll)]| pairs(enrolments).any(|pair| cuts.iter().any(|cut| is_across(cut, &pair)));
    tokens(evidence).values().filter(|token| has_race_across(&token.enrolments)).count()
}

/// Two tokens do not give out the same identity.
fn check_separate_identities(judge: &mut Judge<'_>, tokens: &BTreeMap<&str, Token<'_>>) {
    let mut token_by_identity: BTreeMap<&str, (&str, String)> = BTreeMap::new();
    for (id, token) in tokens {
        for (op, _) in &token.enrolments {
            let Some(EnrollReply { identity }) = admission(op) else { continue };
            let line = judge.answer_line(op);
            let (other, before) = token_by_identity.entry(identity).or_insert_with(|| (id, line.clone()));
            if other != id {
                let text = format!("{before}, {line}: tokens {other} and {id} made one party {identity}");
                judge.invalid(text);
            }
        }
    }
}

/// The events show no more revoked tokens than there are revocations that may have taken effect.
fn check_revocation_events(evidence: &Evidence, judge: &mut Judge<'_>, tokens: &BTreeMap<&str, Token<'_>>) {
    let requested = tokens.values().filter(|token| !token.revocations.is_empty()).count();
    let possible = tokens.values().filter(|token| token.revocations.iter().any(|op| !op.failed())).count();
    let revoked: BTreeSet<_> = evidence
        .notes()
        .filter_map(|(_, note)| match note {
            Note::Event(event) if event.kind == "token_revoked" => Some(event.at),
            _ => None,
        })
        .collect();

    if requested > possible && revoked.len() > possible {
        let text = format!("{} tokens were told to be void, and all but {possible} revocations failed", revoked.len());
        judge.invalid(text);
    }
}

/// A request that certainly failed has no effect on its token.
fn check_failed_requests(judge: &mut Judge<'_>, id: &str, token: &Token<'_>, clocks: &Clocks) {
    let never_made = token.made.first().filter(|_| token.made.iter().all(Op::failed));
    for (op, _) in &token.enrolments {
        if let Some(made) = never_made
            && admission(op).is_some()
        {
            let lines = judge.lines(made.last_record(), op.last_record());
            judge.invalid(format!("{lines}: token {id} was never created, but admitted a client"));
        }

        let is_refused = matches!(op.outcome, Outcome::Fail(failure) if failure.code == "token_refused");
        if is_refused && is_certainly_valid(token, op, clocks) {
            check_used_up(judge, id, token, op);
        }
    }
}

/// Whether the token existed before `op` was sent, and had neither expired nor been revoked when `op` was answered.
fn is_certainly_valid(token: &Token<'_>, op: &Op<'_>, clocks: &Clocks) -> bool {
    let Some(answered_ns) = op.to_ns else { return false };
    let exists = token.made.iter().any(|made| made.reply().is_some() && made.precedes(op));
    let may_be_revoked = token.revocations.iter().any(|revocation| may_precede(revocation, op));

    let made_ns = token.made.iter().map(|made| made.from_ns).min().unwrap_or_default();
    let earliest_expiry_ns =
        token.ttl_ns.map_or(u64::MAX, |ttl| made_ns.saturating_add(ttl).saturating_sub(MAX_CLOCK_LAG_NS));
    // After the cluster's time has stood still, it catches up. That can end only a short-lived token too early.
    let is_short_lived = token.ttl_ns.is_some_and(|ttl| ttl < MAX_CLOCK_STALL_NS);
    let may_have_expired = answered_ns >= earliest_expiry_ns
        || clocks.may_have_jumped(made_ns, answered_ns)
        || is_short_lived && answered_ns >= clocks.back_ns;

    exists && !may_be_revoked && !may_have_expired
}

/// A valid token refuses a party only if enough enrolments may have used it up.
fn check_used_up(judge: &mut Judge<'_>, id: &str, token: &Token<'_>, refusal: &Op<'_>) {
    let earlier = token.enrolments.iter().filter(|(other, _)| may_precede(other, refusal));
    let nonces: BTreeSet<_> = earlier.map(|(_, enroll)| &enroll.nonce).collect();
    let uses = token.uses.unwrap_or(1) as usize;
    if nonces.len() < uses {
        let text = format!("token {id} of {uses} uses refused a client, and {} at most had used it", nonces.len());
        judge.invalid(format!("{}: {text}", judge.answer_line(refusal)));
    }
}

/// Whether `other` may have taken effect before `op` was answered.
fn may_precede(other: &Op<'_>, op: &Op<'_>) -> bool {
    !other.failed() && op.to_ns.is_some_and(|to_ns| other.from_ns < to_ns)
}

/// The identity that an enrolment gave out, if it succeeded.
fn admission<'a>(op: &Op<'a>) -> Option<&'a EnrollReply> {
    match op.reply() {
        Some(Reply::Enroll(enrolled)) => Some(enrolled),
        _ => None,
    }
}

/// A token admits no more parties than it has uses, and each gets an identity of its own.
fn check_uses(judge: &mut Judge<'_>, id: &str, token: &Token<'_>) {
    let mut identities: BTreeMap<&str, (&Op<'_>, &Enroll)> = BTreeMap::new();
    let mut parties = BTreeSet::new();
    for (op, enroll) in &token.enrolments {
        let Some(EnrollReply { identity }) = admission(op) else { continue };
        parties.insert((&enroll.nonce, &enroll.public_key));
        let (before, other) = *identities.entry(identity).or_insert((op, enroll));
        if (&other.nonce, &other.public_key) != (&enroll.nonce, &enroll.public_key) {
            let lines = judge.lines(before.last_record(), op.last_record());
            judge.invalid(format!("{lines}: token {id} made two parties {identity}"));
        }
    }

    let uses = token.uses.unwrap_or(1) as usize;
    if parties.len() > uses {
        let lines: Vec<_> = identities.values().map(|(op, _)| judge.answer_line(op)).collect();
        judge.invalid(format!("{}: token {id} of {uses} uses let in {} parties", lines.join(", "), parties.len()));
    }
}

/// A revoked token admits no new party.
fn check_revocation(judge: &mut Judge<'_>, id: &str, token: &Token<'_>, op: &Op<'_>, enroll: &Enroll) {
    let Some(revoked) = token.revoked.as_ref().filter(|revoked| revoked.precedes(op)) else { return };

    // A party whose first answer was lost may have been admitted before the revocation.
    let is_repetition =
        token.enrolments.iter().any(|(other, earlier)| earlier.nonce == enroll.nonce && may_precede(other, revoked));
    if admission(op).is_some() && !is_repetition {
        let lines = judge.lines(revoked.last_record(), op.last_record());
        judge.invalid(format!("{lines}: token {id} admitted a client after it was revoked"));
    }
}

/// A party that was admitted before must get the same identity again. A new party must be refused if the token is
/// revoked.
fn check_repetition(judge: &mut Judge<'_>, id: &str, token: &Token<'_>, op: &Op<'_>, enroll: &Enroll) {
    let mut same_nonce = token.enrolments.iter().filter(|(_, other)| other.nonce == enroll.nonce);
    let Some((first, other)) = same_nonce.find(|(first, _)| admission(first).is_some() && first.precedes(op)) else {
        return check_revocation(judge, id, token, op, enroll);
    };

    let lines = judge.lines(first.last_record(), op.last_record());
    match op.outcome {
        Outcome::Ok(_) if other.public_key != enroll.public_key => {
            judge.invalid(format!("{lines}: token {id} accepted nonce {} with another key", enroll.nonce));
        }
        Outcome::Ok(_) if admission(op) != admission(first) => {
            judge.invalid(format!("{lines}: token {id} and nonce {} made two parties", enroll.nonce));
        }
        Outcome::Fail(failure)
            if !UNAVAILABLE_CODES.contains(&&*failure.code) && other.public_key == enroll.public_key =>
        {
            judge.invalid(format!("{lines}: token {id} refused nonce {}, which it had let in", enroll.nonce));
        }
        _ => {}
    }
}
