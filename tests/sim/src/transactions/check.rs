//! Checks a history for strict serializability, by the list-append method of Elle (Kingsbury and Alvaro, 2020).
//!
//! Each transaction has a number of `Step`s: it appends its own `Id` to lists, reads whole lists, transfers amounts between accounts
//! that start at 0, or reads balances. Lists only grow, so the longest read of a list gives the list's *version order*: the order in
//! which transactions have appended to it.
//!
//! The version orders determine the write-write, write-read and read-write dependencies between transactions. The history is
//! strictly serializable if these dependencies, together with the real-time order, have no cycle.

use super::{ACCOUNTS, Id, LISTS, Outcome, Step, Transaction};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The name of the check that failed, and a description of the violation.
pub(super) type Violation = (&'static str, String);

/// Why one transaction must precede another. The number is the index of the list that both access.
#[derive(Clone, Copy, Debug)]
enum Dependency {
    WriteWrite(usize),
    WriteRead(usize),
    ReadWrite(usize),
    RealTime,
}

/// For each transaction, the transactions that must follow it.
type Graph = BTreeMap<Id, BTreeMap<Id, Dependency>>;

struct History<'a> {
    transactions: BTreeMap<Id, &'a Transaction>,
    /// The longest read of each list.
    version_orders: [&'a [Id]; LISTS],
}

/// Checks all transactions on one set of `LISTS` lists and `ACCOUNTS` accounts, and returns the first violation.
pub(super) fn check(transactions: &[&Transaction]) -> Result<(), Violation> {
    let transactions = transactions.iter().map(|transaction| (transaction.id, *transaction)).collect();
    let mut history = History { transactions, version_orders: [&[]; LISTS] };
    history.find_version_orders()?;
    history.check_elements()?;
    history.transactions.values().try_for_each(|transaction| history.check_replies(transaction))?;
    history.transactions.values().try_for_each(|transaction| history.check_balances(transaction))?;
    match find_cycle(&history.dependencies()) {
        Some(cycle) => Err(("strictly-serializable", history.describe(&cycle))),
        None => Ok(()),
    }
}

impl Transaction {
    /// For each read step whose reply is known, returns the index of the list and the elements that were read.
    fn reads(&self) -> impl Iterator<Item = (usize, &[Id])> {
        self.steps.iter().filter_map(|step| match step {
            Step::Read { list, elements } => Some((*list, elements.as_deref()?)),
            _ => None,
        })
    }

    /// Returns the indexes of the lists that the transaction appends to.
    fn appends(&self) -> impl Iterator<Item = usize> {
        self.steps.iter().filter_map(|step| match step {
            Step::Append { list, .. } => Some(*list),
            _ => None,
        })
    }
}

impl History<'_> {
    /// Finds the longest read of each list, and checks that every other read of the list is a prefix of it.
    fn find_version_orders(&mut self) -> Result<(), Violation> {
        for transaction in self.transactions.values() {
            for (list, read) in transaction.reads() {
                let known = self.version_orders[list];
                if read.starts_with(known) {
                    self.version_orders[list] = read;
                } else if !known.starts_with(read) {
                    let message = format!(
                        "list {list} was read as {known:?}, which conflicts with the read of {transaction:?}"
                    );
                    return Err(("consistent-version-order", message));
                }
            }
        }
        Ok(())
    }

    /// Checks that every element was appended once, by a transaction that has not aborted.
    fn check_elements(&self) -> Result<(), Violation> {
        for (list, order) in self.version_orders.iter().enumerate() {
            for (index, id) in order.iter().enumerate() {
                let writer = self.transactions.get(id).filter(|writer| writer.appends().any(|to| to == list));
                let Some(writer) = writer else {
                    return Err((
                        "only-written-values-read",
                        format!("no transaction has appended {id} to list {list}"),
                    ));
                };
                if order[..index].contains(id) {
                    return Err(("at-most-once", format!("list {list} {order:?} repeats the ID of {writer:?}")));
                }
                if writer.outcome == Outcome::Aborted {
                    return Err(("no-aborted-write", format!("list {list} has the ID of aborted {writer:?}")));
                }
            }
        }
        Ok(())
    }

    /// Checks that each read sees the transaction's earlier appends but not its later ones, and that the length that `RPUSH` returns
    /// matches the position of the appended element.
    fn check_replies(&self, transaction: &Transaction) -> Result<(), Violation> {
        let (id, mut appended) = (transaction.id, BTreeSet::new());
        for step in &transaction.steps {
            let is_valid = match step {
                Step::Append { list, length } => {
                    appended.insert(*list);
                    let order = self.version_orders[*list];
                    let position = order.iter().position(|element| *element == id);
                    // If no read has seen the element, it must come after all elements that were read.
                    length.is_none_or(|length| position.map_or(length > order.len(), |at| length == at + 1))
                }
                Step::Read { list, elements: Some(read) } if appended.contains(list) => read.last() == Some(&id),
                Step::Read { elements: Some(read), .. } => !read.contains(&id),
                _ => true,
            };
            if !is_valid {
                let message =
                    format!("{step:?} of {transaction:?} contradicts the lists {:?}", self.version_orders);
                return Err(("replies-match-lists", message));
            }
        }
        Ok(())
    }

    /// If `audit` has read all accounts, checks that they add up to 0. If it has also read all lists, checks each balance against
    /// the transfers of the transactions in those lists. No transfer is missed, because every transaction that makes one also
    /// appends to a list.
    fn check_balances(&self, audit: &Transaction) -> Result<(), Violation> {
        let balances = audit.steps.iter().filter_map(|step| match step {
            Step::Balance { account, balance } => Some((*account, (*balance)?)),
            _ => None,
        });
        let balances: Vec<i64> = balances.collect::<BTreeMap<_, _>>().into_values().collect();
        if balances.len() < ACCOUNTS {
            return Ok(());
        }
        if balances.iter().sum::<i64>() != 0 {
            return Err(("bank-total", format!("the accounts do not add up to 0 in {audit:?}")));
        }
        if audit.reads().map(|(list, _)| list).collect::<BTreeSet<_>>().len() < LISTS {
            return Ok(());
        }
        let visible: BTreeSet<&Id> = audit.reads().flat_map(|(_, read)| read).collect();
        let mut expected = [0; ACCOUNTS];
        for step in visible.into_iter().flat_map(|id| &self.transactions[id].steps) {
            if let Step::Add { account, amount } = step {
                expected[*account] += amount;
            }
        }
        if balances != expected {
            return Err(("bank-total", format!("expected the balances {expected:?} in {audit:?}")));
        }
        Ok(())
    }

    /// Builds the dependency graph of the transactions that are known to have committed: they were acknowledged, or a read has seen
    /// one of their appends.
    fn dependencies(&self) -> Graph {
        let visible: BTreeSet<&Id> = self.version_orders.iter().copied().flatten().collect();
        let has_committed = |txn: &&Transaction| txn.outcome == Outcome::Committed || visible.contains(&txn.id);
        let committed: Vec<&Transaction> = self.transactions.values().copied().filter(has_committed).collect();
        let mut graph: Graph = committed.iter().map(|txn| (txn.id, BTreeMap::new())).collect();
        let mut add = |from: Id, to: Id, dependency: Dependency| {
            if from != to {
                graph.entry(from).or_default().entry(to).or_insert(dependency);
            }
        };
        for (list, order) in self.version_orders.iter().enumerate() {
            // Appends that no read has seen follow all appends that were seen, in an unknown order.
            let writers = committed.iter().filter(|txn| txn.appends().any(|to| to == list));
            let unseen: Vec<Id> = writers.map(|txn| txn.id).filter(|id| !order.contains(id)).collect();
            let writers_at = |index: usize| order.get(index..=index).unwrap_or(&unseen);
            for (index, &writer) in order.iter().enumerate() {
                writers_at(index + 1).iter().for_each(|&next| add(writer, next, Dependency::WriteWrite(list)));
            }
            for reader in &committed {
                for (_, read) in reader.reads().filter(|(read_list, _)| *read_list == list) {
                    read.last().into_iter().for_each(|&last| add(last, reader.id, Dependency::WriteRead(list)));
                    writers_at(read.len())
                        .iter()
                        .for_each(|&next| add(reader.id, next, Dependency::ReadWrite(list)));
                }
            }
        }
        for earlier in committed.iter().filter(|txn| txn.outcome == Outcome::Committed) {
            let later = committed.iter().filter(|later| earlier.end < later.start);
            later.for_each(|later| add(earlier.id, later.id, Dependency::RealTime));
        }
        graph
    }

    fn describe(&self, cycle: &[(Id, Dependency)]) -> String {
        let link = |(id, dependency): &(Id, Dependency)| {
            let verb = match dependency {
                Dependency::WriteWrite(list) => format!("appends to list {list} before"),
                Dependency::WriteRead(list) => format!("is seen in list {list} by"),
                Dependency::ReadWrite(list) => format!("reads list {list} before the append of"),
                Dependency::RealTime => String::from("ends before the start of"),
            };
            format!("{id} {verb} ")
        };
        let links: String = cycle.iter().map(link).collect();
        let transactions: Vec<_> = cycle.iter().map(|(id, _)| self.transactions[id]).collect();
        format!("{links}{}: {transactions:?}", cycle[0].0)
    }
}

/// Returns a shortest cycle, if there is one. Each entry has a transaction and the reason why it precedes the next transaction.
fn find_cycle(graph: &Graph) -> Option<Vec<(Id, Dependency)>> {
    // Kahn's algorithm (topological sort) removes all transactions except those on a cycle or reachable from a cycle.
    let mut predecessor_counts: BTreeMap<Id, usize> = graph.keys().map(|id| (*id, 0)).collect();
    graph.values().flat_map(BTreeMap::keys).for_each(|id| *predecessor_counts.entry(*id).or_default() += 1);
    let mut removable: Vec<Id> =
        predecessor_counts.iter().filter(|(_, count)| **count == 0).map(|(id, _)| *id).collect();
    while let Some(id) = removable.pop() {
        for next in graph[&id].keys() {
            let count = predecessor_counts.entry(*next).or_default();
            *count -= 1;
            removable.extend((*count == 0).then_some(next));
        }
    }
    let remaining = predecessor_counts.into_iter().filter(|(_, count)| *count > 0);
    remaining.filter_map(|(id, _)| shortest_cycle_through(graph, id)).min_by_key(Vec::len)
}

fn shortest_cycle_through(graph: &Graph, start: Id) -> Option<Vec<(Id, Dependency)>> {
    let (mut reached_from, mut queue) = (BTreeMap::new(), VecDeque::from([start]));
    while !reached_from.contains_key(&start) {
        let id = queue.pop_front()?;
        for (next, dependency) in &graph[&id] {
            reached_from.entry(*next).or_insert_with(|| {
                queue.push_back(*next);
                (id, *dependency)
            });
        }
    }
    let backwards =
        std::iter::successors(Some(reached_from[&start]), |(id, _)| (*id != start).then(|| reached_from[id]));
    let mut cycle: Vec<_> = backwards.collect();
    cycle.reverse();
    Some(cycle)
}
