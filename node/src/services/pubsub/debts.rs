//! Finds out whether a node that has crashed had acknowledged messages that another node lacks. Such messages are its *debts*.
//!
//! A node sends a *statement* of its debts to all members, its *witnesses*, whenever they change. It acknowledges a message that a
//! member has not received only once some witness has a statement with that debt. After a crash, each member asks all witnesses for
//! the latest statement. If one does not answer, or may have forgotten, anything may be missing.

use annulus_proto::uuid_bytes;
use annulus_proto::v1::{Statement, statement::Debt};
use annulus_redis::broker::Gap;
use std::collections::BTreeMap;
use uuid::Uuid;

/// The debts of this node.
pub(super) struct Debts {
    /// The number of the current statement.
    version: u64,
    /// The latest statement that has added a debt.
    required_version: u64,
    witnesses: Vec<Uuid>,
    /// Whether a message needs a witness before it is acknowledged. It does if writes need a second node. If it
    /// does not, each statement says that this node owes everything to every member.
    needs_witness: bool,
    /// For each member, what it may lack, and the number of the entry that follows the last such message.
    owed: BTreeMap<Uuid, (Gap, u64)>,
}

impl Default for Debts {
    fn default() -> Self {
        Self {
            version: 1,
            required_version: 0,
            witnesses: Vec::new(),
            needs_witness: false,
            owed: BTreeMap::new(),
        }
    }
}

impl Debts {
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn needs_witness(&self) -> bool {
        self.needs_witness
    }

    /// Returns the version of the statement that a witness must have before this node acknowledges a message that
    /// a member lacks.
    pub(super) fn required_version(&self) -> u64 {
        self.required_version
    }

    /// Adopts the witnesses of a new ring. Like `incur` and `settle`, returns whether the statement has changed.
    pub(super) fn follow_ring(&mut self, witnesses: Vec<Uuid>, needs_witness: bool) -> bool {
        let has_changed = (&witnesses, needs_witness) != (&self.witnesses, self.needs_witness);
        let adds_debt = self.needs_witness && !needs_witness;
        self.owed.retain(|member, _| witnesses.contains(member));
        self.witnesses = witnesses;
        self.needs_witness = needs_witness;
        has_changed && self.change(adds_debt)
    }

    /// Records that a member lacks some of the entries before the number `end`.
    pub(super) fn incur(&mut self, member: Uuid, gap: &Gap, end: u64) -> bool {
        let (owed, owed_end) = self.owed.entry(member).or_default();
        *owed_end = end.max(*owed_end);
        owed.add(gap) && self.needs_witness && self.change(true)
    }

    /// Records that a member has all entries before the number `end`, or knows of their loss.
    pub(super) fn settle(&mut self, member: Uuid, end: u64) -> bool {
        let is_settled = self.owed.get(&member).is_some_and(|(_, owed_end)| *owed_end <= end);
        is_settled && self.owed.remove(&member).is_some() && self.needs_witness && self.change(false)
    }

    fn change(&mut self, adds_debt: bool) -> bool {
        self.version += 1;
        if adds_debt {
            self.required_version = self.version;
        }
        true
    }

    pub(super) fn statement(&self) -> Statement {
        let debt = |member: &Uuid, gap: &Gap| Debt { member: uuid_bytes(*member), gap: gap.to_bytes() };
        let debts = match self.needs_witness {
            true => self.owed.iter().map(|(member, (gap, _))| debt(member, gap)).collect(),
            false => self.witnesses.iter().map(|member| debt(member, &Gap::everything())).collect(),
        };
        let witnesses = self.witnesses.iter().map(|member| uuid_bytes(*member)).collect();
        Statement { version: self.version, witnesses, debts }
    }
}

/// Returns the messages that the node `me` may lack. `answers` has one entry for each member other than the debtor, including `me`:
/// `None` without a reply, and otherwise its latest statement, whose version is zero if it has none.
///
/// `was_cleared` says that an earlier inquiry has found no debts, and that no node has reached the debtor since.
/// It then does not matter if witnesses have joined or left the ring, or have forgotten their statements.
pub(super) fn missing(me: Uuid, answers: &[(Uuid, Option<Statement>)], was_cleared: bool) -> Gap {
    let is_usable = |statement: &&Statement| statement.version > 0 || was_cleared;
    let statements: Option<Vec<&Statement>> =
        answers.iter().map(|(_, statement)| statement.as_ref().filter(is_usable)).collect();
    let has_answered = |witness: &bytes::Bytes| answers.iter().any(|(member, _)| uuid_bytes(*member) == witness);
    let is_complete = |latest: &&Statement| {
        latest.witnesses.contains(&uuid_bytes(me)) && (was_cleared || latest.witnesses.iter().all(has_answered))
    };
    let latest = statements.into_iter().flatten().max_by_key(|statement| statement.version).filter(is_complete);
    latest.map_or_else(Gap::everything, |Statement { debts, .. }| {
        let debt = debts.iter().find(|debt| debt.member == uuid_bytes(me));
        debt.map(|debt| Gap::from_bytes(&debt.gap)).unwrap_or_default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Uuid = Uuid::from_u128(1);
    const OTHER: Uuid = Uuid::from_u128(2);

    #[test]
    fn member_lacks_nothing_only_if_all_witnesses_remember_and_the_latest_statement_has_no_debt() {
        let (mut debts, gap) = (Debts::default(), Gap::of_message(b"news", false, &"shop".into()));
        debts.follow_ring(vec![ME, OTHER], true);
        let clear = debts.statement();
        let found = |other, was_cleared| missing(ME, &[(ME, Some(clear.clone())), (OTHER, other)], was_cleared);
        debts.incur(ME, &gap, 5);
        debts.settle(ME, 4);
        assert_eq!(debts.required_version(), debts.version());
        assert_eq!(found(Some(debts.statement()), true), gap);
        debts.settle(ME, 5);
        assert_eq!(found(Some(debts.statement()), false), Gap::default());
        assert_eq!(found(None, true), Gap::everything());
        assert_eq!(found(Some(Statement::default()), false), Gap::everything());
        assert_eq!(found(Some(Statement::default()), true), Gap::default());
        assert_eq!(missing(ME, &[(ME, Some(clear.clone()))], false), Gap::everything(), "a witness has left");
        debts.follow_ring(vec![ME, OTHER], false);
        assert_eq!(debts.required_version(), debts.version(), "a witness must know that the promise has ended");
        assert_eq!(found(Some(debts.statement()), false), Gap::everything());
    }
}
