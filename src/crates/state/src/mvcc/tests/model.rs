//! A naive keyspace: a copy of all keys for each revision, and a list of all events.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use distribkv_base::ids::Revision;

use crate::mvcc::*;

type Keys = BTreeMap<Bytes, KeyValue>;

pub(super) struct Model {
    pub(super) revision: Revision,
    pub(super) compaction: Option<Revision>,
    states: BTreeMap<Revision, Keys>,
    pub(super) events: Vec<Event>,
    pub(super) leases: BTreeMap<LeaseId, u64>,
    alarms: BTreeSet<Alarm>,
}

/// Changes on a copy of the keys.
pub(super) struct Draft<'a> {
    model: &'a Model,
    revision: Revision,
    keys: Keys,
    events: Vec<Event>,
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            revision: Revision(1),
            compaction: None,
            states: [0, 1].map(|revision| (Revision(revision), Keys::new())).into(),
            events: Vec::new(),
            leases: BTreeMap::new(),
            alarms: BTreeSet::new(),
        }
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.states[&self.revision]
    }

    pub(super) fn restore(&mut self, revision: Revision) {
        self.states = [(revision, self.keys().clone())].into();
        (self.revision, self.compaction) = (revision, Some(revision));
        self.alarms.clear();
    }

    pub(super) fn draft(&self, revision: Revision) -> Draft<'_> {
        Draft { model: self, revision, keys: self.states[&revision].clone(), events: Vec::new() }
    }

    pub(super) fn check_leases(&self, leases: &[LeaseId], permitted: &KeySet) -> Result<(), Refusal> {
        let is_foreign = |kv: &KeyValue| leases.contains(&kv.lease) && !permitted.contains(&kv.key);
        if self.keys().values().any(is_foreign) { Err(Refusal::NotPermitted) } else { Ok(()) }
    }

    /// It has no limit of work.
    pub(super) fn apply(&mut self, command: &Command) -> Result<Answer, Refusal> {
        if let Command::Limited(limited) = command {
            limited
                .limits
                .writable
                .as_ref()
                .map_or(Ok(()), |keys| self.check_leases(&command.leases(), keys))?;
            return self.apply(&limited.command);
        }
        command.check()?;
        if command.grows() && !self.alarms.is_empty() {
            return Err(Refusal::NoSpace);
        }
        let mut draft = self.draft(self.revision);
        let answer = match command {
            Command::Limited(_) => unreachable!("it is handled above"),
            Command::Import(_) | Command::Close | Command::Mirror(_) => unreachable!("no client sends it"),
            Command::Put(put) => Answer::Op(self.has_lease(put.lease).and_then(|()| draft.put(put))?),
            Command::DeleteRange(delete) => draft.run(&Op::DeleteRange(delete.clone()))?,
            Command::Txn(txn) => draft.run(&Op::Txn(txn.clone()))?,
            Command::Revoke { lease } => {
                draft.delete(|kv| kv.lease == *lease);
                Answer::Done
            }
            Command::Alarm { alarm, is_raised } => {
                Answer::Alarm((*is_raised || self.alarms.contains(alarm)).then_some(*alarm))
            }
            Command::Grant { .. } | Command::Compact { .. } | Command::Advance { .. } => Answer::Done,
        };
        let Draft { keys, events, .. } = draft;
        match (command, self.compaction) {
            (Command::Revoke { lease }, _) => drop(self.leases.remove(lease).ok_or(Refusal::LeaseNotFound)?),
            (Command::Grant { lease, .. }, _) if self.leases.contains_key(lease) => {
                Err(Refusal::LeaseExists)?
            }
            (Command::Grant { lease, ttl }, _) => drop(self.leases.insert(*lease, *ttl)),
            (Command::Compact { revision }, Some(compacted)) if *revision <= compacted => {
                Err(Refusal::Compacted { compacted })?
            }
            (Command::Compact { revision }, _) if *revision > self.revision => Err(Refusal::FutureRevision)?,
            (Command::Compact { revision }, _) => self.compaction = Some(*revision),
            (Command::Advance { revision }, _) if *revision > self.revision => {
                self.states
                    .extend((self.revision.0..=revision.0).map(|skipped| (Revision(skipped), keys.clone())));
                (self.revision, self.compaction) = (*revision, Some(*revision));
            }
            (Command::Alarm { alarm, is_raised: true }, _) => drop(self.alarms.insert(*alarm)),
            (Command::Alarm { alarm, is_raised: false }, _) => drop(self.alarms.remove(alarm)),
            _ => {}
        }
        if !events.is_empty() {
            self.revision = self.revision.next();
            self.states.insert(self.revision, keys);
            self.events.extend(events);
        }
        Ok(answer)
    }

    pub(super) fn has_lease(&self, lease: Option<LeaseId>) -> Result<(), Refusal> {
        let exists = lease.is_none_or(|lease| lease == LeaseId::NONE || self.leases.contains_key(&lease));
        if exists { Ok(()) } else { Err(Refusal::LeaseNotFound) }
    }
}

impl Draft<'_> {
    pub(super) fn run(&mut self, op: &Op) -> Result<Answer, Refusal> {
        self.op(op).map(Answer::Op)
    }

    fn newest(&self) -> Revision {
        Revision(self.revision.0 + u64::from(!self.events.is_empty()))
    }

    fn op(&mut self, op: &Op) -> Result<OpResult, Refusal> {
        Ok(match op {
            Op::Put(put) => self.put(put)?,
            Op::Range(range) => OpResult::Range(self.range(range)?),
            Op::DeleteRange(delete) => {
                let mut previous = self.delete(|kv| delete.keys.contains(&kv.key));
                let deleted = previous.len() as u64;
                previous.retain(|_| delete.wants_previous);
                OpResult::DeleteRange { revision: self.newest(), deleted, previous }
            }
            Op::Txn(txn) => {
                let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
                let branch = if succeeded { &txn.then } else { &txn.otherwise };
                let results = branch.iter().map(|op| self.op(op)).collect::<Result<_, _>>()?;
                OpResult::Txn(TxnResult { succeeded, results })
            }
        })
    }

    fn put(&mut self, put: &Put) -> Result<OpResult, Refusal> {
        let (previous, revision) = (self.keys.get(&put.key).cloned(), self.revision.next());
        self.model.has_lease(put.lease)?;
        if previous.is_none() && (put.value.is_none() || put.lease.is_none()) {
            return Err(Refusal::KeyNotFound);
        }
        let fresh = KeyValue { key: put.key.clone(), create_revision: revision, ..KeyValue::default() };
        let mut kv = previous.clone().unwrap_or(fresh);
        (kv.mod_revision, kv.version) = (revision, kv.version + 1);
        (kv.value, kv.lease) = (put.value.clone().unwrap_or(kv.value), put.lease.unwrap_or(kv.lease));
        self.keys.insert(put.key.clone(), kv.clone());
        self.events.push(Event {
            kind: EventKind::Put,
            sub: self.events.len() as u32,
            kv,
            previous: previous.clone(),
        });
        Ok(OpResult::Put { revision, previous: previous.filter(|_| put.wants_previous) })
    }

    fn delete(&mut self, is_match: impl Fn(&KeyValue) -> bool) -> Vec<KeyValue> {
        let deleted: Vec<_> = self.keys.values().filter(|kv| is_match(kv)).cloned().collect();
        for old in &deleted {
            let kv =
                KeyValue { key: old.key.clone(), mod_revision: self.revision.next(), ..KeyValue::default() };
            let (sub, previous) = (self.events.len() as u32, self.keys.remove(&old.key));
            self.events.push(Event { kind: EventKind::Delete, sub, kv, previous });
        }
        deleted
    }

    fn range(&self, range: &Range) -> Result<Ranged, Refusal> {
        let compacted = self.model.compaction.unwrap_or_default();
        let keys = match range.revision {
            None => &self.keys,
            Some(revision) if revision > self.revision => return Err(Refusal::FutureRevision),
            Some(revision) if revision < compacted => return Err(Refusal::Compacted { compacted }),
            Some(revision) => &self.model.states[&revision],
        };
        let mut kvs: Vec<_> = keys.values().filter(|kv| range.keys.contains(&kv.key)).cloned().collect();
        let count = kvs.len() as u64;
        let fits = |RevisionBounds { min, max }, revision: Revision| {
            (min..=if max == 0 { i64::MAX } else { max }).contains(&revision.0.cast_signed())
        };
        kvs.retain(|kv| fits(range.created, kv.create_revision) && fits(range.modified, kv.mod_revision));
        kvs.retain(|_| range.returned != Returned::Count);
        let field = |kv: &KeyValue| match range.sort.target {
            SortTarget::Key => (0, kv.key.clone()),
            SortTarget::Version => (kv.version, Bytes::new()),
            SortTarget::Create => (kv.create_revision.0, Bytes::new()),
            SortTarget::Mod => (kv.mod_revision.0, Bytes::new()),
            SortTarget::Value => (0, kv.value.clone()),
        };
        match range.sort.is_descending {
            true => kvs.sort_by_key(|kv| std::cmp::Reverse(field(kv))),
            false => kvs.sort_by_key(field),
        }
        let has_more = range.limit > 0 && kvs.len() as u64 > range.limit;
        kvs.truncate(if has_more { range.limit as usize } else { usize::MAX });
        kvs.iter_mut().filter(|_| range.returned == Returned::Keys).for_each(|kv| kv.value.clear());
        Ok(Ranged { revision: self.newest(), kvs, has_more, count })
    }

    fn holds(&self, compare: &Compare) -> bool {
        let before = self.model.states[&self.revision].values();
        let mut kvs: Vec<_> = before.filter(|kv| compare.keys.contains(&kv.key)).cloned().collect();
        if kvs.is_empty() && matches!(compare.operand, Operand::Value(_)) {
            return false;
        }
        kvs.resize(kvs.len().max(1), KeyValue::default());
        let mut orders = kvs.iter().map(|kv| match &compare.operand {
            Operand::Version(number) => kv.version.cast_signed().cmp(number),
            Operand::Create(number) => kv.create_revision.0.cast_signed().cmp(number),
            Operand::Mod(number) => kv.mod_revision.0.cast_signed().cmp(number),
            Operand::Value(value) => kv.value.cmp(value),
            Operand::Lease(lease) => kv.lease.cmp(lease),
        });
        orders.all(|order| match compare.relation {
            Relation::Equal => order.is_eq(),
            Relation::Greater => order.is_gt(),
            Relation::Less => order.is_lt(),
            Relation::NotEqual => order.is_ne(),
        })
    }
}
