//! The linearizability checker: searches for an order of the operations that explains every answer of a
//! history.
//!
//! This is the algorithm of Wing and Gong with Lowe's memoization of visited states. Each key is modelled as
//! one register. The search orders the operations of a key so that each takes effect between its invocation
//! and its end, and each answer is the one that the register gives. Linearizability is local, so every key is
//! searched independently.
//!
//! ```text
//! answered        must take effect between its two events
//! unknown         may take effect at any time after its invocation, or never
//! not executed    must not take effect: left out, so that no order explains an answer that shows its effect
//! ```
//!
//! Three optimizations shorten the search without changing the verdict:
//! - If an operation fits and does not change the register, it is taken at once. Delaying it gains nothing.
//! - Among unknown operations with the same request, only the first invoked is tried. Requests whose values
//!   appear in no answer count as the same if their lengths are equal.
//! - An order is abandoned as soon as the register has passed a revision that a remaining answer shows. For a
//!   key that is only appended to, it is also abandoned if the value is not a prefix of the next read.
//!
//! Invariants:
//! - [`Verdict::Violation`] and [`Verdict::Linearizable`] are certain, except for collisions of a 128-bit
//!   hash.
//! - The search of a key visits at most `states_max` states. If that is not enough, the verdict is
//!   [`Verdict::Undecided`].
//!
//! Out of scope: transactions, and the order of operations on different keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::history::{Answer, Call, Condition, History, Operation, OperationId, Outcome, Previous};
use crate::random::mix;

mod appends;
mod register;

pub use appends::{AppendFault, check_appends};

use register::Register;

/// A state limit per key that suffices for histories of a few thousand operations of a correct store.
pub const STATES_MAX: usize = 1_000_000;

/// The state limit of the second search, which explains a violation.
const EXPLANATION_STATES_MAX: usize = 100_000;

/// How many milestones ahead the search looks for the next read.
const MILESTONES_AHEAD_MAX: usize = 64;

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// For every key there is an order that explains all answers.
    Linearizable {
        /// The number of visited states of all keys.
        states: usize,
    },
    /// For some key there is no such order.
    Violation(Violation),
    /// No violation was found, but the search of some key reached its limit.
    Undecided {
        /// The first undecided key.
        key: Vec<u8>,
        /// The number of visited states of all keys.
        states: usize,
    },
}

/// A key whose answers cannot be explained by any order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub key: Vec<u8>,
    /// The longest order found that explains a part of the answers.
    pub explained: Vec<OperationId>,
    /// The answered operations of which one must come next. None fits.
    pub stuck: Vec<OperationId>,
    /// The violation as text, one operation per line.
    pub explanation: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.explanation)
    }
}

/// Checks a history. Visits at most `states_max` states per key.
#[must_use]
pub fn check(history: &History, states_max: usize) -> Verdict {
    let (mut states, mut undecided) = (0, None);
    for (key, operations) in history.by_key() {
        let mut search = Search::new(&operations, Pruning::On, states_max);
        let found = search.run();
        states += search.states;
        match found {
            SearchEnd::Linearized => {}
            SearchEnd::StateLimit => undecided = undecided.or(Some(key)),
            SearchEnd::NoOrder => {
                // Without pruning, the search gets stuck exactly at the answer that does not fit.
                let mut search = Search::new(&operations, Pruning::Off, EXPLANATION_STATES_MAX);
                search.run();
                return Verdict::Violation(search.violation(key, history));
            }
        }
    }
    match undecided {
        None => Verdict::Linearizable { states },
        Some(key) => Verdict::Undecided { key: key.to_vec(), states },
    }
}

/// An answered operation: it must take effect.
struct Answered<'a> {
    id: OperationId,
    call: &'a Call,
    answer: &'a Answer,
    invoked: u64,
    ended: u64,
}

/// An operation of unknown outcome: it may take effect.
struct Unknown {
    id: OperationId,
    call: Call,
    invoked: u64,
    visibility: Visibility,
}

/// Whether an answer may contain the value that an operation wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Visibility {
    Unobserved,
    Observed,
}

/// An operation, as an index into `answered` or `unknown`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpRef {
    Answered(usize),
    Unknown(usize),
}

/// A node of the depth-first search: a prefix of an order.
struct SearchNode {
    /// The last operation of the prefix.
    taken: Option<OpRef>,
    /// The index of the first answered operation that is not taken.
    first: usize,
    /// The index of the first milestone that is not taken.
    milestone: usize,
    moves: Vec<(OpRef, Register)>,
    next: usize,
}

/// The result of the search of one key.
enum SearchEnd {
    Linearized,
    NoOrder,
    StateLimit,
}

/// Whether milestones are used to abandon orders early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pruning {
    On,
    Off,
}

/// An answered operation that can only be taken while the register's last revision is at most `revision_max`.
struct Milestone<'a> {
    revision_max: u64,
    index: usize,
    /// The value of a read, if the key is only appended to.
    value: Option<&'a [u8]>,
}

/// The search of one key.
struct Search<'a> {
    answered: Vec<Answered<'a>>,
    /// Sorted by revision; empty if pruning is off.
    milestones: Vec<Milestone<'a>>,
    unknown: Vec<Unknown>,
    answered_taken: Vec<bool>,
    unknown_taken: Vec<bool>,
    answered_taken_count: usize,
    taken_hash: u128,
    /// Hashes of the visited states: the set of taken operations, combined with the register.
    visited: BTreeSet<u128>,
    states: usize,
    states_max: usize,
    longest: Vec<OpRef>,
    /// The number of answered operations in `longest`; `None` before the first dead end.
    longest_count: Option<usize>,
    longest_stuck: Vec<usize>,
}

impl<'a> Search<'a> {
    /// Creates a search with an empty order.
    fn new(operations: &[&'a Operation], pruning: Pruning, states_max: usize) -> Self {
        let answered: Vec<Answered> = operations.iter().filter_map(|operation| answered(operation)).collect();
        let unknown = unknown(operations);
        let milestones = match pruning {
            Pruning::On => milestones(&answered, &unknown),
            Pruning::Off => Vec::new(),
        };
        Self {
            milestones,
            answered_taken: vec![false; answered.len()],
            unknown_taken: vec![false; unknown.len()],
            answered,
            unknown,
            answered_taken_count: 0,
            taken_hash: 0,
            visited: BTreeSet::new(),
            states: 0,
            states_max,
            longest: Vec::new(),
            longest_count: None,
            longest_stuck: Vec::new(),
        }
    }

    /// Runs the depth-first search with backtracking.
    fn run(&mut self) -> SearchEnd {
        let mut path = vec![self.expand(&Register::new(), None, (0, 0))];
        while let Some(top) = path.last_mut() {
            if self.answered_taken_count == self.answered.len() {
                return SearchEnd::Linearized;
            }
            let past = (top.first, top.milestone);
            let Some((op, register)) = top.moves.get(top.next).cloned() else {
                self.record_longest(&path);
                if let Some(op) = path.pop().and_then(|node| node.taken) {
                    self.undo(op);
                }
                continue;
            };
            top.next += 1;
            self.take(op);
            if self.is_dead_end(past.1, &register) || !self.visited.insert(self.taken_hash ^ register.hash())
            {
                self.undo(op);
                continue;
            }
            if self.states == self.states_max {
                return SearchEnd::StateLimit;
            }
            self.states += 1;
            path.push(self.expand(&register, Some(op), past));
        }
        SearchEnd::NoOrder
    }

    /// Appends an operation to the order.
    fn take(&mut self, op: OpRef) {
        match op {
            OpRef::Answered(index) => {
                self.answered_taken[index] = true;
                self.answered_taken_count += 1;
            }
            OpRef::Unknown(index) => self.unknown_taken[index] = true,
        }
        self.taken_hash ^= hash_of(op);
    }

    /// Undoes [`Search::take`].
    fn undo(&mut self, op: OpRef) {
        match op {
            OpRef::Answered(index) => {
                self.answered_taken[index] = false;
                self.answered_taken_count -= 1;
            }
            OpRef::Unknown(index) => self.unknown_taken[index] = false,
        }
        self.taken_hash ^= hash_of(op);
    }

    /// Creates the node after `taken`. `past` holds the parent's `first` and `milestone`: everything before
    /// them is taken.
    fn expand(&self, register: &Register, taken: Option<OpRef>, past: (usize, usize)) -> SearchNode {
        let untaken = (past.0..self.answered.len()).find(|&index| !self.answered_taken[index]);
        let first = untaken.unwrap_or(self.answered.len());
        let milestone = self.next_milestone(past.1);
        let (candidates, limit) = self.candidates(first);
        let mut moves = Vec::new();
        for index in candidates {
            let operation = &self.answered[index];
            if let Some(after) = register.answer(operation.call, operation.answer) {
                let op = OpRef::Answered(index);
                if after == *register {
                    return SearchNode { taken, first, milestone, moves: vec![(op, after)], next: 0 };
                }
                moves.push((op, after));
            }
        }
        self.add_unknown(register, limit, &mut moves);
        SearchNode { taken, first, milestone, moves, next: 0 }
    }

    /// The first milestone at or after `from` that is not taken.
    fn next_milestone(&self, from: usize) -> usize {
        let mut rest = from..self.milestones.len();
        rest.find(|&at| !self.answered_taken[self.milestones[at].index]).unwrap_or(self.milestones.len())
    }

    /// Whether a remaining answer is impossible from this state of the register on.
    fn is_dead_end(&self, from: usize, register: &Register) -> bool {
        let rest = &self.milestones[self.next_milestone(from)..];
        let past = rest.first().is_some_and(|next| register.revision_low() > next.revision_max);
        let near = rest.iter().take(MILESTONES_AHEAD_MAX);
        let mut untaken = near.filter(|milestone| !self.answered_taken[milestone.index]);
        past || untaken
            .find_map(|milestone| milestone.value)
            .is_some_and(|value| !register.is_prefix_of(value))
    }

    /// The answered operations that can come next, sorted by their end, and the first end among them: an
    /// operation that was invoked later must wait.
    fn candidates(&self, first: usize) -> (Vec<usize>, u64) {
        let mut limit = u64::MAX;
        let mut candidates = Vec::new();
        for index in first..self.answered.len() {
            let operation = &self.answered[index];
            if operation.invoked > limit {
                break;
            }
            if !self.answered_taken[index] {
                limit = limit.min(operation.ended);
                candidates.push(index);
            }
        }
        candidates.retain(|&index| self.answered[index].invoked < limit);
        candidates.sort_by_key(|&index| self.answered[index].ended);
        (candidates, limit)
    }

    /// Adds the operations of unknown outcome that can take effect next; among equal requests only the first.
    fn add_unknown(&self, register: &Register, limit: u64, moves: &mut Vec<(OpRef, Register)>) {
        let (mut asked, answered_moves) = (BTreeSet::new(), moves.len());
        for (index, operation) in self.unknown.iter().enumerate() {
            if operation.invoked > limit {
                break;
            }
            if !self.unknown_taken[index] && asked.insert(&operation.call) {
                let after = register.apply(&operation.call);
                moves.extend(after.map(|after| (OpRef::Unknown(index), after)));
            }
        }
        // Try unobserved values first: an observed value is needed at the point where it was observed.
        moves[answered_moves..].sort_by_key(|(op, _)| match op {
            OpRef::Unknown(index) => self.unknown[*index].visibility,
            OpRef::Answered(_) => Visibility::Observed,
        });
    }

    /// Remembers the order that explains the most answers, for the report.
    fn record_longest(&mut self, path: &[SearchNode]) {
        if self.longest_count.is_none_or(|count| self.answered_taken_count > count) {
            self.longest_count = Some(self.answered_taken_count);
            self.longest = path.iter().filter_map(|node| node.taken).collect();
            let first = path.last().map_or(0, |node| node.first);
            self.longest_stuck = self.candidates(first).0;
        }
    }

    /// Builds the report of a violation.
    fn violation(&self, key: &[u8], history: &History) -> Violation {
        let explained: Vec<OperationId> = self.longest.iter().map(|&op| self.id(op)).collect();
        let stuck: Vec<OperationId> =
            self.longest_stuck.iter().map(|&index| self.answered[index].id).collect();
        let mut explanation =
            format!("no linearization explains the answers of key \"{}\"\n", key.escape_ascii());
        explanation += "the longest partial linearization:\n";
        for id in &explained {
            explanation += &format!("  {}\n", history.operations()[id.0]);
        }
        explanation += "one of these must come next, and none fits:\n";
        for id in &stuck {
            explanation += &format!("  {}\n", history.operations()[id.0]);
        }
        Violation { key: key.to_vec(), explained, stuck, explanation }
    }

    /// The operation's id in the history.
    fn id(&self, op: OpRef) -> OperationId {
        match op {
            OpRef::Answered(index) => self.answered[index].id,
            OpRef::Unknown(index) => self.unknown[index].id,
        }
    }
}

/// A 128-bit hash of an operation. The hash of a set of operations is the XOR of its members.
fn hash_of(op: OpRef) -> u128 {
    let number = match op {
        OpRef::Answered(index) => 2 * index as u64,
        OpRef::Unknown(index) => 2 * index as u64 + 1,
    };
    let word = |salt: u64| mix(mix(number ^ salt).wrapping_add(salt));
    u128::from(word(0x5bd1_e995_0000_0000)) << 64 | u128::from(word(0x1b87_3593_0000_0000))
}

/// The answers that contain a revision, sorted by it.
fn milestones<'a>(answered: &[Answered<'a>], unknown: &[Unknown]) -> Vec<Milestone<'a>> {
    let appends = |call: &Call| matches!(call, Call::Get | Call::Append { .. });
    let only_appended = answered.iter().all(|operation| appends(operation.call))
        && unknown.iter().all(|operation| appends(&operation.call));
    let known = answered.iter().enumerate().filter_map(|(index, operation)| {
        let (revision_max, value) = match operation.answer {
            Answer::Got(observed) => {
                observed.as_ref().map(|observed| (observed.mod_revision, Some(&observed.value[..])))?
            }
            Answer::Refused { previous: Previous::Present(observed) } => (observed.mod_revision, None),
            Answer::Changed { revision, .. } | Answer::Deleted { revision, existed: true, .. } => {
                (revision.saturating_sub(1), None)
            }
            Answer::Refused { .. } | Answer::Deleted { existed: false, .. } => return None,
        };
        Some(Milestone { revision_max, index, value: value.filter(|_| only_appended) })
    });
    let mut milestones: Vec<Milestone> = known.collect();
    milestones.sort_by_key(|milestone| milestone.revision_max);
    milestones
}

/// The operation, if it was answered.
fn answered(operation: &Operation) -> Option<Answered<'_>> {
    match (&operation.outcome, operation.ended) {
        (Outcome::Answered(answer), Some(ended)) => Some(Answered {
            id: operation.id,
            call: &operation.call,
            answer,
            invoked: operation.invoked,
            ended,
        }),
        (Outcome::Answered(_), None) => panic!("{operation} was answered but has no end"),
        (Outcome::NotExecuted | Outcome::Unknown, _) => None,
    }
}

/// The operations of unknown outcome that can change the register. Requests with unobserved values of equal
/// length are made equal.
fn unknown(operations: &[&Operation]) -> Vec<Unknown> {
    let shown = ObservedValues::of(operations);
    let mut by_shape: BTreeMap<Call, Call> = BTreeMap::new();
    let mut unknown = Vec::new();
    for operation in operations {
        let call = &operation.call;
        match (&operation.outcome, call) {
            (Outcome::Answered(_) | Outcome::NotExecuted, _) | (Outcome::Unknown, Call::Get) => {}
            (Outcome::Unknown, Call::Put { .. } | Call::Append { .. } | Call::Delete { .. }) => {
                let (call, visibility) = match unobserved_shape(call, &shown) {
                    Some(shape) => (
                        by_shape.entry(shape).or_insert_with(|| call.clone()).clone(),
                        Visibility::Unobserved,
                    ),
                    None => (call.clone(), Visibility::Observed),
                };
                unknown.push(Unknown { id: operation.id, call, invoked: operation.invoked, visibility });
            }
        }
    }
    unknown
}

/// The call with zeros as its value, if no answer or condition contains that value.
fn unobserved_shape(call: &Call, shown: &ObservedValues) -> Option<Call> {
    match call {
        Call::Put { value, condition } if !shown.contains(value) => {
            Some(Call::Put { value: vec![0; value.len()], condition: condition.clone() })
        }
        Call::Append { value, condition } if !shown.contains(value) => {
            Some(Call::Append { value: vec![0; value.len()], condition: condition.clone() })
        }
        Call::Get | Call::Put { .. } | Call::Append { .. } | Call::Delete { .. } => None,
    }
}

/// The values that appear in the answers and conditions of a key.
struct ObservedValues<'a> {
    values: Vec<&'a [u8]>,
}

impl<'a> ObservedValues<'a> {
    /// Collects the values.
    fn of(operations: &[&'a Operation]) -> Self {
        let mut values = Vec::new();
        for operation in operations {
            if let Outcome::Answered(answer) = &operation.outcome {
                values.extend(answer_value(answer));
            }
            match &operation.call {
                Call::Put { condition: Condition::Value(value), .. }
                | Call::Append { condition: Condition::Value(value), .. }
                | Call::Delete { condition: Condition::Value(value) } => values.push(value),
                Call::Get | Call::Put { .. } | Call::Append { .. } | Call::Delete { .. } => {}
            }
        }
        values.sort_unstable();
        values.dedup();
        Self { values }
    }

    /// Whether a value appears, also as a part of another one.
    fn contains(&self, value: &[u8]) -> bool {
        value.is_empty()
            || self.values.iter().any(|shown| shown.windows(value.len()).any(|part| part == value))
    }
}

/// The value in an answer.
fn answer_value(answer: &Answer) -> Option<&[u8]> {
    match answer {
        Answer::Got(observed) => observed.as_ref().map(|observed| &observed.value[..]),
        Answer::Changed { previous, .. }
        | Answer::Deleted { previous, .. }
        | Answer::Refused { previous } => match previous {
            Previous::Present(observed) => Some(&observed.value),
            Previous::NotReturned | Previous::Missing => None,
        },
    }
}

#[cfg(test)]
#[path = "linear/tests.rs"]
mod tests;
