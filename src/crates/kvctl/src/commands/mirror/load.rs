//! Loads a mirror from a snapshot. The source may compact meanwhile, so its events wait in a file.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, Write as _};
use std::time::Duration;

use distribkv_archive::follow::Round;
use distribkv_archive::mirroring::{self, Conflict, Pages, Session};
use distribkv_archive::progress::Progress;
use distribkv_archive::source::keys::Snapshot;
use distribkv_archive::source::spool;
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;
use distribkv_client::Error;
use distribkv_state::etcd_snapshot::SnapshotError;
use distribkv_state::mvcc::{Command, KeyValue, LeaseId, MirrorCommand, MirrorStatus, Refusal, Stage, Step};
use futures_lite::future::{or, pending};

use super::events::{BATCH_BYTES_MAX, Events};
use super::fault::MirrorFault;
use super::members::describe_source;
use super::pair::{Pair, check_order};
use super::remote::Remote;
use crate::shared::print::{log, start_progress};
use crate::shared::retries::{Retries, warn};

const PAGE_BYTES: usize = 1 << 20;
/// Later events have to stay in the source's history until the load ends.
const SPOOL_BYTES_MAX: u64 = 8 << 30;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Unless `is_forced`, it replaces the keys of a mirror only if the source has the mirror's history.
pub async fn load(pair: &Pair<'_>, before: &MirrorStatus, is_forced: bool) -> Result<(), MirrorFault> {
    let (complete_ms, start) = (pair.target.now_ms(), pair.source.revision().await?);
    let is_complete = !matches!(before.mirror.stage, Stage::Serving | Stage::Loading);
    check_order(start, before.revision)?;
    if start == before.revision && is_complete {
        return Err(MirrorFault::Later(format!("a new load waits for a revision above {start}")));
    }
    let mut spool = Spool::create(start)?;
    let loading = async {
        let address = describe_source(pair, &before.mirror).await;
        let protection = pair.source.protection().await?;
        let snapshot = pair.source.snapshot().await?;
        let base = snapshot.contents.revision;
        if base < start {
            return Err(MirrorFault::Later("the snapshot came from a member that is behind".into()));
        }
        // A refusal after the first step would leave a mirror that is loading.
        pair.check_operators(&pair.source.users(Some(&snapshot)).await?).await?;
        let (keys, leases) = (snapshot.contents.key_count(), snapshot.contents.leases.len());
        let mut session = Session { source: pair.source.id, ..pair.target.session(&before.mirror) };
        let saved = Saved { snapshot: &snapshot, progress: start_progress() };
        let begin = Step::Begin { base, address: address.clone(), complete_ms };
        if !is_complete && before.keys == 0 {
            session.raise(begin).await?;
            pair.copy_users(session.epoch, protection, Some(&snapshot)).await?;
        } else {
            // The mirror may have the only copy of its keys, so everything that may fail comes first.
            let checked = (!is_forced).then_some(before);
            if let Some(put) = mirroring::check_reload(&session, &saved, checked).await? {
                find_in_history(pair, put, before).await?;
            }
            pair.copy_users(session.epoch, protection, Some(&snapshot)).await?;
            session.raise(begin).await?;
        }
        log(format_args!("loading {keys} keys and {leases} leases at revision {base}"));
        send_keys(&session, &saved).await?;
        session.send(Step::Follow { address }).await?;
        Ok((session, base))
    };
    let (session, base) = or(loading, spool.fill(pair)).await?;
    spool.replay(&session, base).await
}

/// Fails unless the source's history has this version of the mirror.
async fn find_in_history(pair: &Pair<'_>, put: KeyValue, mirror: &MirrorStatus) -> Result<(), MirrorFault> {
    // The mirror's revision is the later one, so it is compacted last.
    let mut found = pair.source.version_at(put.key.clone(), mirror.revision).await;
    let is_loading = mirror.mirror.stage == Stage::Loading;
    if is_loading && found.as_ref().is_ok_and(|found| found.as_ref() != Some(&put)) {
        // The interrupted load may not have reached this key.
        found = pair.source.version_at(put.key.clone(), put.mod_revision).await;
    }
    match found {
        Ok(Some(found)) if found == put => Ok(()),
        Ok(_) => Err(Conflict::Refused(Refusal::Mismatch { revision: put.mod_revision }).into()),
        Err(MirrorFault::Source(error)) if error.is_compacted() => {
            Err(MirrorFault::UnknownHistory { key: put.key, revision: put.mod_revision, is_loading })
        }
        Err(fault) => Err(fault),
    }
}

/// A failure of the target does not cost the source another snapshot.
async fn send_keys(session: &Session<'_, Remote>, saved: &Saved<'_>) -> Result<(), MirrorFault> {
    let mut retries = Retries::default();
    loop {
        match mirroring::load(session, saved, Planted::NONE).await {
            Err(fault @ MirrorFault::Target(Error::ChangeRequest { .. })) => return Err(fault),
            Err(fault) if fault.is_temporary() && !matches!(fault, MirrorFault::Snapshot(_)) => {
                retries.after(&fault).await;
            }
            result => return result,
        }
    }
}

struct Saved<'a> {
    snapshot: &'a Snapshot,
    progress: Progress,
}

impl mirroring::Snapshot for Saved<'_> {
    type Error = MirrorFault;

    fn leases(&self) -> Vec<(LeaseId, u64)> {
        self.snapshot.contents.leases.iter().map(|(id, ttl)| (*id, *ttl)).collect()
    }

    fn pages(&self, is_comparison: bool) -> impl Pages<Error = MirrorFault> {
        let verb = if is_comparison { "compared" } else { "sent" };
        SavedPages { saved: self, keys: self.snapshot.keys(), verb, count: 0 }
    }
}

struct SavedPages<'a, K> {
    saved: &'a Saved<'a>,
    keys: K,
    verb: &'static str,
    count: usize,
}

impl<K: Iterator<Item = Result<KeyValue, SnapshotError>>> Pages for SavedPages<'_, K> {
    type Error = MirrorFault;

    async fn next_page(&mut self) -> Result<Vec<KeyValue>, MirrorFault> {
        let total = self.saved.snapshot.contents.key_count();
        self.saved.progress.show(|| format!("{} {} of {total} keys", self.verb, self.count));
        let (mut page, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES
            && let Some(kv) = self.keys.next()
        {
            let kv = kv.map_err(MirrorFault::Snapshot)?;
            bytes += kv.weight();
            page.push(kv);
        }
        self.count += page.len();
        Ok(page)
    }
}

/// Commands in a temporary file, each with its length as a u64.
struct Spool {
    file: File,
    commands: u64,
    bytes: u64,
    last: Revision,
}

impl Spool {
    fn create(last: Revision) -> Result<Self, MirrorFault> {
        Ok(Self { file: spool::create(None).map_err(MirrorFault::NoSpool)?, commands: 0, bytes: 0, last })
    }

    /// Never returns. If it cannot continue, the load depends on the source's history.
    async fn fill<T>(&mut self, pair: &Pair<'_>) -> T {
        loop {
            match self.read_stream(pair).await {
                Ok(Round::Closed) | Err(MirrorFault::Source(_)) => tokio::time::sleep(RETRY_DELAY).await,
                Err(fault) => break warn(format_args!("cannot keep the events of the load: {fault}")),
                Ok(_) => break,
            }
        }
        pending().await
    }

    async fn read_stream(&mut self, pair: &Pair<'_>) -> Result<Round, MirrorFault> {
        let mut events = Events::open(pair, self.last).await?;
        loop {
            let (round, steps) = events.next().await?;
            for (last, step) in steps {
                self.push(step).map_err(MirrorFault::Spool)?;
                self.last = last;
            }
            if !matches!(round, Round::Events | Round::Idle) || self.bytes > SPOOL_BYTES_MAX {
                return Ok(round);
            }
        }
    }

    fn push(&mut self, step: Step) -> io::Result<()> {
        let command = Command::Mirror(Box::new(MirrorCommand { source: 0, epoch: 0, token: 0, step }));
        let mut record = (command.encoded_len() as u64).to_le_bytes().to_vec();
        command.encode(&mut record);
        self.file.write_all(&record)?;
        (self.commands, self.bytes) = (self.commands + 1, self.bytes + record.len() as u64);
        Ok(())
    }

    /// Sends the revisions after the base. It leaves one that the mirror refuses to the next watch.
    async fn replay(mut self, session: &Session<'_, Remote>, base: Revision) -> Result<(), MirrorFault> {
        self.file.rewind().map_err(MirrorFault::Spool)?;
        let (mut reader, progress) = (BufReader::new(self.file), start_progress());
        let (mut batch, mut bytes) = (None::<Step>, 0);
        for left in (0..self.commands).rev() {
            let mut step = take_step(&mut reader).map_err(MirrorFault::Spool)?;
            if let Step::Replay { changes, .. } = &mut step {
                changes.retain(|kv| kv.mod_revision > base);
                bytes += changes.iter().map(KeyValue::weight).sum::<usize>();
            }
            batch = Some(batch.map_or_else(|| step.clone(), |batch| join(batch, &step)));
            let Some(step) = batch.take_if(|_| left == 0 || bytes >= BATCH_BYTES_MAX * 3 / 4) else {
                continue;
            };
            bytes = 0;
            match session.try_send(step).await {
                Ok(Ok(())) => progress.show(|| {
                    format!("replayed {} % of the events of the load", 100 - left * 100 / self.commands)
                }),
                Ok(Err(Refusal::Mirror | Refusal::DuplicateKey | Refusal::KeyTooLong))
                | Err(MirrorFault::TooLarge) => break,
                Ok(Err(refusal)) => return Err(Conflict::Refused(refusal).into()),
                Err(fault) => return Err(fault),
            }
        }
        Ok(())
    }
}

fn take_step(reader: &mut BufReader<File>) -> io::Result<Step> {
    let (mut length, mut record) = ([0; 8], Vec::new());
    reader.read_exact(&mut length)?;
    reader.by_ref().take(u64::from_le_bytes(length)).read_to_end(&mut record)?;
    match Command::decode(record.into()) {
        Ok(Command::Mirror(command)) => Ok(command.step),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Appends a later replay, without the revision that a new watch has repeated.
fn join(mut batch: Step, later: &Step) -> Step {
    if let (
        Step::Replay { changes, leases, written_ms },
        Step::Replay { changes: more, leases: ttls, written_ms: at },
    ) = (&mut batch, later)
    {
        let last = changes.last().map(|kv| kv.mod_revision);
        changes.extend(more.iter().filter(|kv| Some(kv.mod_revision) > last).cloned());
        let all: std::collections::BTreeMap<_, _> = leases.iter().chain(ttls).copied().collect();
        (*leases, *written_ms) = (all.into_iter().collect(), *at);
    }
    batch
}
