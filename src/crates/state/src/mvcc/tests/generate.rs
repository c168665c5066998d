//! Random requests over few keys, so that they collide. Keys contain the bytes that the escaping treats.

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::oldest_limits;
use crate::mvcc::ledger::chain;
use crate::mvcc::*;

pub(super) struct Generator {
    state: u64,
    /// Revisions are chosen around this one.
    pub(super) newest: Revision,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self { state: seed, newest: Revision(1) }
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.state = chain(self.state, 1);
        self.state % bound
    }

    pub(super) fn one_in(&mut self, cases: u64) -> bool {
        self.below(cases) == 0
    }

    pub(super) fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len() as u64) as usize]
    }

    fn list<T>(&mut self, length_max: u64, mut make: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(length_max + 1)).map(|_| make(self)).collect()
    }

    pub(super) fn key(&mut self) -> Bytes {
        (0..=self.below(3)).map(|_| self.pick(&[0, 1, b'k', 255])).collect()
    }

    fn keys(&mut self) -> KeyRange {
        match self.below(8) {
            0 => KeyRange::all(),
            1..4 => KeyRange { key: self.key(), end: self.key() },
            _ => KeyRange::single(self.key()),
        }
    }

    pub(super) fn ranges(&mut self) -> Vec<KeyRange> {
        self.list(6, Self::keys)
    }

    fn key_set(&mut self) -> KeySet {
        self.ranges().iter().collect()
    }

    fn value(&mut self) -> Bytes {
        vec![self.pick(b"abc"); self.pick(&[0, 1, 1, 2, 3000, 9000])].into()
    }

    fn lease(&mut self) -> LeaseId {
        LeaseId(self.pick(&[-1, 1, 2, i64::MAX]))
    }

    fn revision(&mut self) -> Revision {
        let distance = self.pick(&[4, 12, 60]);
        Revision((self.newest.0 + 1).saturating_sub(self.below(distance)))
    }

    fn put(&mut self) -> Put {
        let lease = if self.one_in(3) { self.lease() } else { LeaseId::NONE };
        Put {
            key: self.key(),
            value: (!self.one_in(12)).then(|| self.value()),
            lease: (!self.one_in(12)).then_some(lease),
            wants_previous: self.one_in(2),
        }
    }

    fn delete(&mut self) -> DeleteRange {
        let keys = if self.one_in(3) { self.keys() } else { KeyRange::single(self.key()) };
        DeleteRange { keys, wants_previous: self.one_in(2) }
    }

    fn bounds(&mut self) -> RevisionBounds {
        let mut bound = || if self.one_in(10) { self.revision().0.cast_signed() - 1 } else { 0 };
        RevisionBounds { min: bound(), max: bound() }
    }

    fn range(&mut self) -> Range {
        use SortTarget::{Create, Key, Mod, Value, Version};
        let sort = Sort {
            target: self.pick(&[Key, Key, Key, Version, Create, Mod, Value]),
            is_descending: self.one_in(2),
        };
        Range {
            keys: self.keys(),
            revision: self.one_in(3).then(|| self.revision()),
            limit: self.below(4),
            sort: if self.one_in(3) { sort } else { Sort::default() },
            returned: self.pick(&[Returned::Values, Returned::Values, Returned::Keys, Returned::Count]),
            modified: self.bounds(),
            created: self.bounds(),
        }
    }

    fn compare(&mut self) -> Compare {
        let operand = match self.below(5) {
            0 => Operand::Version(self.pick(&[-1, 0, 1, 2])),
            1 => Operand::Create(self.revision().0.cast_signed()),
            2 => Operand::Mod(self.revision().0.cast_signed()),
            3 => Operand::Value(self.value()),
            _ => Operand::Lease(self.lease()),
        };
        let relation = self.pick(&[Relation::Equal, Relation::Greater, Relation::Less, Relation::NotEqual]);
        Compare { keys: self.keys(), relation, operand }
    }

    pub(super) fn txn(&mut self, depth: u32, has_writes: bool) -> Txn {
        let op = |this: &mut Self| match this.below(8) {
            0 if depth > 0 => Op::Txn(this.txn(depth - 1, has_writes)),
            1..4 if has_writes => Op::Put(this.put()),
            4 if has_writes => Op::DeleteRange(this.delete()),
            _ => Op::Range(this.range()),
        };
        Txn { compares: self.list(2, Self::compare), then: self.list(5, op), otherwise: self.list(4, op) }
    }

    pub(super) fn command(&mut self) -> Command {
        let command = self.plain_command();
        if self.one_in(3) {
            return command;
        }
        let work_max = if self.one_in(2) { self.below(60) } else { WORK_MAX };
        let mut limits = oldest_limits(work_max, self.one_in(3).then(|| self.key_set()));
        if self.one_in(2) {
            (limits.answer, limits.deletes) = (Limits::default().answer, Some(u32::MAX));
        }
        command.with_limits(limits)
    }

    fn plain_command(&mut self) -> Command {
        match self.below(40) {
            0..3 => Command::Grant { lease: self.lease(), ttl: self.below(100) },
            3 => Command::Revoke { lease: self.lease() },
            4 if self.one_in(4) => Command::Advance { revision: Revision(self.revision().0 + self.below(9)) },
            4 => Command::Compact { revision: self.revision() },
            5..8 => Command::Alarm { alarm: Alarm { member: 7 }, is_raised: self.one_in(20) },
            8..12 => Command::DeleteRange(self.delete()),
            12..24 => Command::Txn(self.txn(2, true)),
            _ => Command::Put(self.put()),
        }
    }

    pub(super) fn query(&mut self) -> Query {
        match self.below(14) {
            0 => Query::Txn { txn: self.txn(1, false), bytes_max: usize::MAX },
            1 => Query::LeaseKeys(self.lease()),
            2 if self.one_in(2) => Query::Grants,
            2 => Query::Leases,
            12 => Query::LeasesWithin(self.key_set()),
            13 => Query::CheckLeases { leases: self.list(3, Self::lease), permitted: self.key_set() },
            3..6 => Query::Events(EventsQuery {
                from: Position { revision: self.revision(), sub: self.pick(&[0, 0, 1, 5]) },
                keys: self.keys(),
                wants_previous: self.one_in(2),
                is_live: false,
                bytes_max: self.pick(&[0, 10_000, usize::MAX]),
            }),
            _ => Query::Range { range: self.range(), bytes_max: usize::MAX },
        }
    }
}
