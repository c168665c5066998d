//! A replica that is a list of events. It lags, answers late, fails, and ends pages at random places.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Revision, Term};
use distribkv_edge::keyspace::{KeyspaceError, Served};
use distribkv_edge::watch::Source;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Consistency, Failure, FailureKind};
use distribkv_state::mvcc::{
    Answer, Event, EventKind, Events, EventsQuery, KeyValue, Position, Query, Refusal,
};
use sim::env::SimEnv;

#[derive(Default)]
pub struct ReplicaState {
    /// All acknowledged events, including compacted ones.
    pub events: Vec<Event>,
    current: BTreeMap<Bytes, KeyValue>,
    pub acknowledged: Revision,
    pub applied: Revision,
    pub compacted: Revision,
    pub term: Term,
    /// Whether `applied` stays behind until a linearizable read or the test advances it.
    pub is_lagging: bool,
    /// Whether reads fail and pages end at random.
    pub is_erratic: bool,
    pub is_damaged: bool,
    pub reads: usize,
    pub history_reads: usize,
}

#[derive(Clone)]
pub struct Replica {
    env: SimEnv,
    pub state: Rc<RefCell<ReplicaState>>,
}

impl Replica {
    pub fn new(env: SimEnv) -> Self {
        let state =
            ReplicaState { acknowledged: Revision(1), applied: Revision(1), ..ReplicaState::default() };
        Self { env, state: Rc::new(RefCell::new(state)) }
    }

    /// Writes one revision. An empty value deletes the keys.
    pub fn write(&self, keys: impl IntoIterator<Item = Bytes>, value_bytes: usize) -> Revision {
        let mut state = self.state.borrow_mut();
        let revision = state.acknowledged.next();
        for (key, sub) in keys.into_iter().zip(0..) {
            let value = vec![revision.0 as u8; value_bytes].into();
            let kv = KeyValue { key: key.clone(), value, mod_revision: revision, ..KeyValue::default() };
            let (kind, previous) = match value_bytes {
                0 => (EventKind::Delete, state.current.remove(&key)),
                _ => (EventKind::Put, state.current.insert(key, kv.clone())),
            };
            state.events.push(Event { kind, sub, kv, previous });
        }
        state.acknowledged = revision;
        if !state.is_lagging {
            state.applied = revision;
        }
        revision
    }

    fn page(&self, query: &EventsQuery) -> Result<Events, KeyspaceError> {
        let ReplicaState { events: all, applied, compacted, is_erratic, .. } = &*self.state.borrow();
        if query.from.revision < *compacted {
            return Err(KeyspaceError::Refused(Refusal::Compacted { compacted: *compacted }));
        }
        let place = |event: &Event| Position { revision: event.kv.mod_revision, sub: event.sub };
        let rest = &all[all.partition_point(|event| place(event) < query.from)..];
        let next = query.from.max(Position { revision: applied.next(), sub: 0 });
        let (mut page, mut bytes) = (Events { events: Vec::new(), next, compacted: *compacted }, 0);
        for event in rest.iter().take_while(|event| event.kv.mod_revision <= *applied) {
            if bytes >= query.bytes_max || (bytes > 0 && *is_erratic && self.env.random().is_multiple_of(8)) {
                page.next = place(event);
                break;
            }
            bytes += 32 + event.kv.value.len();
            if query.keys.contains(&event.kv.key) {
                let previous = event.previous.clone().filter(|_| query.wants_previous);
                page.events.push(Event { previous, ..event.clone() });
            }
        }
        Ok(page)
    }

    async fn answer<T>(&self, outcome: Result<T, KeyspaceError>) -> Result<Served<T>, KeyspaceError> {
        self.state.borrow_mut().reads += 1;
        let ReplicaState { applied: revision, term, is_erratic, is_damaged, .. } = *self.state.borrow();
        let micros = 1 + self.env.random() % if is_erratic { 3000 } else { 100 };
        self.env.sleep(Duration::from_micros(micros)).await;
        if is_damaged {
            return Err(KeyspaceError::Failed(Failure::of(FailureKind::Damaged)));
        }
        if is_erratic && self.env.random().is_multiple_of(50) {
            return Err(KeyspaceError::Failed(Failure::of(FailureKind::Overloaded)));
        }
        Ok(Served { revision, term, value: outcome? })
    }
}

impl Source for Replica {
    async fn read(
        &self,
        _: Query,
        consistency: Consistency,
        _: Instant,
    ) -> Result<Served<Answer>, KeyspaceError> {
        let ReplicaState { acknowledged, compacted, .. } = *self.state.borrow();
        if consistency == Consistency::Linearizable {
            self.state.borrow_mut().applied = acknowledged;
        }
        self.answer(Ok(Answer::Summary { compacted, bytes: 0, stored_bytes: 0, leases: 0, alarms: vec![] }))
            .await
    }

    async fn follow(&self, query: EventsQuery, _: Instant) -> Result<Served<Events>, KeyspaceError> {
        self.state.borrow_mut().history_reads += usize::from(!query.is_live);
        let due = self.env.now() + Duration::from_millis(500);
        while self.state.borrow().applied < query.from.revision && self.env.now() < due {
            self.env.sleep(Duration::from_millis(2)).await;
        }
        self.answer(self.page(&query)).await
    }
}
