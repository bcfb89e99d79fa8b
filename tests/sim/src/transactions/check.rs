//! Checks a history for strict serializability, by the list-append method of Elle (Kingsbury and Alvaro, 2020).
//!
//! The longest read of a list is its version order. From that follow the write-write, write-read and read-write dependencies between
//! transactions. The history is strictly serializable if these and the real-time order have no cycle.

use super::{ACCOUNTS, Id, LISTS, Outcome, Step, Transaction};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The name of the checker that has found a violation, and a description.
pub(super) type Violation = (&'static str, String);

/// Why one transaction must precede another.
#[derive(Clone, Copy, Debug)]
enum Dependency {
    WriteWrite(usize),
    WriteRead(usize),
    ReadWrite(usize),
    RealTime,
}

/// For each transaction, those that must follow it.
type Graph = BTreeMap<Id, BTreeMap<Id, Dependency>>;

struct History<'a> {
    transactions: BTreeMap<Id, &'a Transaction>,
    /// The longest read of each list.
    versions: [&'a [Id]; LISTS],
}

/// Checks the transactions of one group, and returns the first violation.
pub(super) fn check(transactions: &[&Transaction]) -> Result<(), Violation> {
    let transactions = transactions.iter().map(|transaction| (transaction.id, *transaction)).collect();
    let mut history = History { transactions, versions: [&[]; LISTS] };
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
    fn reads(&self) -> impl Iterator<Item = (usize, &[Id])> {
        self.steps.iter().filter_map(|step| match step {
            Step::Read { list, elements } => Some((*list, elements.as_deref()?)),
            _ => None,
        })
    }

    fn appends(&self) -> impl Iterator<Item = usize> {
        self.steps.iter().filter_map(|step| match step {
            Step::Append { list, .. } => Some(*list),
            _ => None,
        })
    }
}

impl History<'_> {
    /// Every read of a list is a prefix of the longest one.
    fn find_version_orders(&mut self) -> Result<(), Violation> {
        for transaction in self.transactions.values() {
            for (list, read) in transaction.reads() {
                let known = self.versions[list];
                if read.starts_with(known) {
                    self.versions[list] = read;
                } else if !known.starts_with(read) {
                    let message = format!("list {list} was read as {known:?}, and otherwise by {transaction:?}");
                    return Err(("consistent-version-order", message));
                }
            }
        }
        Ok(())
    }

    /// Every element was appended once, by a transaction that has not aborted.
    fn check_elements(&self) -> Result<(), Violation> {
        for (list, version) in self.versions.iter().enumerate() {
            for (index, id) in version.iter().enumerate() {
                let writer = self.transactions.get(id).filter(|writer| writer.appends().any(|to| to == list));
                let Some(writer) = writer else {
                    return Err((
                        "only-written-values-read",
                        format!("no transaction has appended {id} to list {list}"),
                    ));
                };
                if version[..index].contains(id) {
                    return Err(("at-most-once", format!("list {list} is {version:?} after {writer:?}")));
                }
                if writer.outcome == Outcome::Aborted {
                    return Err(("no-aborted-write", format!("list {list} has the element of {writer:?}")));
                }
            }
        }
        Ok(())
    }

    /// A transaction sees its own earlier writes and not its later ones, and `RPUSH` returns the position of its element.
    fn check_replies(&self, transaction: &Transaction) -> Result<(), Violation> {
        let (id, mut appended) = (transaction.id, BTreeSet::new());
        for step in &transaction.steps {
            let is_valid = match step {
                Step::Append { list, length } => {
                    appended.insert(*list);
                    let version = self.versions[*list];
                    let position = version.iter().position(|element| *element == id);
                    length.is_none_or(|length| position.map_or(length > version.len(), |at| length == at + 1))
                }
                Step::Read { list, elements: Some(read) } if appended.contains(list) => read.last() == Some(&id),
                Step::Read { elements: Some(read), .. } => !read.contains(&id),
                _ => true,
            };
            if !is_valid {
                let message = format!("{step:?} of {transaction:?} contradicts the lists {:?}", self.versions);
                return Err(("replies-match-lists", message));
            }
        }
        Ok(())
    }

    /// The accounts add up to 0. If all lists were read too, each account is the sum of the transfers that are in them.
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
            return Err(("bank-total", format!("the transfers in the lists give {expected:?} in {audit:?}")));
        }
        Ok(())
    }

    /// The graph of the transactions that were acknowledged, or of which a write was read.
    fn dependencies(&self) -> Graph {
        let visible: BTreeSet<&Id> = self.versions.iter().copied().flatten().collect();
        let has_committed = |txn: &&Transaction| txn.outcome == Outcome::Committed || visible.contains(&txn.id);
        let committed: Vec<&Transaction> = self.transactions.values().copied().filter(has_committed).collect();
        let mut graph: Graph = committed.iter().map(|txn| (txn.id, BTreeMap::new())).collect();
        let mut add = |from: Id, to: Id, dependency: Dependency| {
            if from != to {
                graph.entry(from).or_default().entry(to).or_insert(dependency);
            }
        };
        for (list, version) in self.versions.iter().enumerate() {
            // Appends that no read has seen follow all others, in an unknown order.
            let writers = committed.iter().filter(|txn| txn.appends().any(|to| to == list));
            let unseen: Vec<Id> = writers.map(|txn| txn.id).filter(|id| !version.contains(id)).collect();
            let writers_at = |index: usize| version.get(index..=index).unwrap_or(&unseen);
            for (index, &writer) in version.iter().enumerate() {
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

/// A shortest cycle: each transaction, and why it precedes the next.
fn find_cycle(graph: &Graph) -> Option<Vec<(Id, Dependency)>> {
    // Kahn's algorithm leaves only transactions that are on a cycle, or follow one.
    let mut predecessors: BTreeMap<Id, usize> = graph.keys().map(|id| (*id, 0)).collect();
    graph.values().flat_map(BTreeMap::keys).for_each(|id| *predecessors.entry(*id).or_default() += 1);
    let mut free: Vec<Id> = predecessors.iter().filter(|(_, count)| **count == 0).map(|(id, _)| *id).collect();
    while let Some(id) = free.pop() {
        for next in graph[&id].keys() {
            let count = predecessors.entry(*next).or_default();
            *count -= 1;
            free.extend((*count == 0).then_some(next));
        }
    }
    let remaining = predecessors.into_iter().filter(|(_, count)| *count > 0);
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
