//! The clients that watch, and their check.
//!
//! Each response must hold exactly the archived events after the previous response, up to its own revision.
//! This also holds across reconnections, so events are ordered, unique, complete, atomic and resumable.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::Revision;
use distribkv_client::wire::mvccpb;
use distribkv_edge::watch::{Body, Create, Response};
use distribkv_env::Env;
use distribkv_state::mvcc::{Event, EventKind, KeyRange, KeyValue};
use futures_lite::future::or;

use super::clients::draw_keys;
use super::context::{Client, Context, Edge};
use super::record::{Delivery, Record, Watcher};
use crate::marks::Mark;
use crate::random::Random;

/// Watches a range, on one core after another.
pub(super) async fn watch(mut client: Client) {
    let keys = if client.random.below(2) == 0 { KeyRange::all() } else { draw_keys(&mut client.random) };
    let number = client.context.record().watchers.len();
    client.context.record().watchers.push(Watcher { keys, next: None, responses: Vec::new() });
    while !client.context.record().is_deleted() {
        client.pause(600).await;
        go_back_to_base(&mut client, number);
        let lifetime = Duration::from_millis(client.random.between(10, 4000));
        // A watch from now begins at the mirror's revision, which may be behind.
        let observed = match client.context.record() {
            record if record.pair.has_mirror => Revision(0),
            record => record.observed,
        };
        let session = Session {
            context: Rc::clone(&client.context),
            number,
            random: Random::new(client.random.draw()),
            observed,
            fragments: Vec::new(),
        };
        let (at, side) = (client.any_core(), client.draw_side(2));
        client
            .context
            .run_on(at, side, async move |edge| or(session.run(&edge), edge.env.sleep(lifetime)).await)
            .await;
    }
}

/// Sometimes resumes at the revision of the last load, whose events the mirror lacks, or right after it.
fn go_back_to_base(client: &mut Client, number: usize) {
    let record = &mut *client.context.record();
    if record.pair.base > Revision(1) && !record.is_stopping && client.random.below(2) == 0 {
        record.watchers[number].next = Some(Revision(record.pair.base.0 + client.random.below(2)));
    }
}

/// One stream of a watcher.
struct Session {
    context: Rc<Context>,
    number: usize,
    random: Random,
    /// The highest revision that was observed before the stream began.
    observed: Revision,
    fragments: Vec<mvccpb::Event>,
}

impl Session {
    async fn run(mut self, edge: &Edge) {
        let mut stream = edge.hub.open();
        let create = {
            let Watcher { keys, next, .. } = &self.context.record().watchers[self.number];
            Create { start: *next, wants_previous: true, wants_progress: true, ..Create::of(keys.clone()) }
        };
        stream.create(Create { allows_fragments: self.random.below(3) == 0, ..create });
        stream.request_progress();
        while stream.next().await.is_ok_and(|response| self.receive(response)) {
            match self.random.below(12) {
                0 => edge.env.sleep(Duration::from_millis(self.random.below(1500))).await,
                1..4 => stream.request_progress(),
                _ => {}
            }
        }
    }

    /// Records a response. Returns whether the watch continues.
    fn receive(&mut self, response: Response) -> bool {
        let record = &mut *self.context.record();
        let (watcher, last) = (&mut record.watchers[self.number], response.revision);
        let compacted_max = record.compaction_sent;
        // A mirror lacks the events of its base too.
        let cancelled_max = if record.pair.has_mirror { compacted_max.next() } else { compacted_max };
        let marks = self.context.cluster.marks();
        match (response.body, watcher.next) {
            (Body::Created, Some(_)) => marks.set(Mark::WatchResumed),
            (Body::Created, None) if last >= self.observed => watcher.next = Some(last.next()),
            (Body::Fragment(events), Some(_)) => {
                marks.set(Mark::WatchFragmented);
                self.fragments.extend(events.decode());
            }
            (body @ (Body::Events(_) | Body::Progress), Some(first)) if last.next() >= first => {
                if let Body::Events(events) = body {
                    self.fragments.extend(events.decode());
                }
                let events = std::mem::take(&mut self.fragments);
                watcher.responses.push(Delivery { first, last, events, compacted_max });
                watcher.next = Some(last.next());
                record.observe(last);
            }
            (Body::Compacted(compacted), Some(next)) if next < compacted && compacted <= cancelled_max => {
                marks.set(Mark::WatchCompacted);
                watcher.next = (self.random.below(4) > 0).then_some(compacted);
                return false;
            }
            (body, next) => {
                record.violations.push(format!("a watcher at {next:?} got {body:?} with revision {last}"));
                return false;
            }
        }
        true
    }
}

/// Compares the responses of a watcher with the archive.
pub(super) fn check(watcher: &Watcher, record: &Record) -> Result<(), String> {
    for Delivery { first, last, events, compacted_max } in
        watcher.responses.iter().filter(|it| !record.has_missed(it.last))
    {
        if record.pair.skips(*first, *last) {
            return Err(format!("a watcher passed a forced promotion between revisions {first} and {last}"));
        }
        let archived = record.archive.range(*first..last.next()).flat_map(|(_, archived)| &archived.events);
        let wanted: Vec<_> = archived.filter(|event| watcher.keys.contains(&event.kv.key)).collect();
        let are_equal = wanted.iter().zip(events).all(|(wanted, got)| is_equal(wanted, got, *compacted_max));
        if !are_equal || wanted.len() != events.len() || *last > record.archived {
            return Err(format!("a watcher got {events:?} for revisions {first} to {last}, not {wanted:?}"));
        }
    }
    Ok(())
}

fn is_equal(wanted: &Event, got: &mvccpb::Event, compacted_max: Revision) -> bool {
    let is_compacted = got.prev_kv.is_none() && wanted.kv.mod_revision <= compacted_max;
    got.r#type == i32::from(wanted.kind == EventKind::Delete)
        && got.kv == Some(message(&wanted.kv))
        && (is_compacted || got.prev_kv == wanted.previous.as_ref().map(message))
}

fn message(kv: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key.clone(),
        value: kv.value.clone(),
        create_revision: kv.create_revision.0.cast_signed(),
        mod_revision: kv.mod_revision.0.cast_signed(),
        version: kv.version.cast_signed(),
        lease: kv.lease.0,
    }
}
