//! The task of a core that fetches a snapshot from another node, for a leader's offer or for a repair.
//!
//! The requests limit the rate: a few parts are in flight at a time, with a pause after them. A core fetches
//! one snapshot at a time, and the [permits](crate::runner_config::Permits) limit them across the node.
//!
//! The first copy for a new member or for a move is paced. A second one is not, so that the replica catches
//! up under any load. A move also ends its pace when another group waits for a fetch.
//!
//! Invariant: a request for a part ends with the part or with a timeout.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::place::Place;
use distribkv_env::signal::{AnswerReceiver, AnswerSender, answer};
use distribkv_env::{Env, Instant};
use distribkv_log::{TableRef, TableSet};
use distribkv_raft::SnapshotOffer;
use distribkv_state::engine::Retired;

use crate::route::parcel::{PART_BYTES_MAX, Parcel, TableAsk, TablePart};
use crate::runner_config::Permit;
use crate::storage::files::group_files::GroupFiles;
use crate::storage::group_work::Reservation;
use crate::storage::shared::{DeadValues, LOG_TARGET, Shared};
use crate::storage::space::resume_bytes;
use crate::storage::transfer::advance::{Advance, Attempt};
use crate::storage::transfer::join_pace::JoinPace;
use crate::storage::transfer::listing;
use crate::storage::transfer::progress::{FetchProgress, SharedProgress};
use crate::storage::transfer::receiver::{Fetch, FetchError, Receiver, Requested, remove_parts};

/// A fetch fails after this number of consecutive timeouts.
const TIMEOUTS_MAX: u32 = 3;
/// A fetch fails after this number of "no such table" replies. It pauses after each, because the peer may be
/// writing the table.
const NO_TABLE_MAX: u32 = 20;
const NO_TABLE_WAIT: Duration = Duration::from_millis(100);
/// The polling interval while an install waits for the shard's own jobs to end.
const OWN_TABLE_WAIT: Duration = Duration::from_millis(20);
/// The parts of a listed file that are in flight at a time.
const PARTS_MAX: usize = 8;
/// The pause of a shard after a failed fetch, in which other shards can fetch.
const REST: Duration = Duration::from_secs(1);
/// The timeout for a part of a table.
const PART_WAIT_MAX: Duration = Duration::from_secs(3);

/// The fetches of a core.
pub(super) struct Fetcher<E: Env> {
    env: E,
    shared: Rc<Shared<E>>,
    progress: SharedProgress,
    /// The shards whose last fetch failed, until they may fetch again.
    resting: RefCell<BTreeMap<ShardId, Instant>>,
    /// When the node last had no permit for this core.
    claimed_at: Cell<Option<Instant>>,
    /// Whether another group of this core has wanted a fetch since the current one began.
    is_awaited: Cell<bool>,
    /// The requested parts, by the numbers of their requests. Dropping one ends the wait for it.
    parts: RefCell<BTreeMap<u64, PartRequested>>,
    last_number: Cell<u64>,
    /// The node's disk reserve at the last check.
    watermark: Cell<u64>,
    advance: RefCell<Advance>,
}

/// The requested part of a table.
struct PartRequested {
    from: NodeId,
    at: Instant,
    sender: AnswerSender<TablePart>,
}

impl<E: Env> Fetcher<E> {
    pub(super) fn new(shared: Rc<Shared<E>>) -> Rc<Self> {
        let (progress, resting, claimed_at, is_awaited, parts, last_number) = Default::default();
        Rc::new(Self {
            env: shared.env.clone(),
            shared,
            progress,
            resting,
            claimed_at,
            is_awaited,
            parts,
            last_number,
            watermark: Cell::new(0),
            advance: RefCell::default(),
        })
    }

    pub(super) fn progress_of(&self, shard: ShardId) -> Option<FetchProgress> {
        if self.shared.fetching.get() == Some(shard) { self.progress.get() } else { None }
    }

    /// See [`Advance::bytes`]. While a complete copy is synced, the `written` batches of the log show that
    /// a slow disk works.
    pub(super) fn advanced_bytes(&self, written: impl FnOnce() -> u64) -> u64 {
        let (advance, progress) = (self.advance.borrow(), self.progress.get());
        advance.bytes(progress).wrapping_add(if advance.is_complete(progress) { written() } else { 0 })
    }

    pub(super) fn set_watermark(&self, bytes: u64) {
        self.watermark.set(bytes);
    }

    /// Fails if the rest of a move's copy would use the disk reserve. The repair of a holder may use it.
    async fn keep_reserve(&self, fetch: &Fetch<E>, receiver: &Receiver<'_, E>) -> Result<(), FetchError> {
        if !self.is_arriving(fetch.shard) || self.shared.with(fetch.shard, |group| group.raft.is_voter()) {
            return Ok(());
        }
        receiver.check_room(resume_bytes(self.watermark.get())).await
    }

    /// Ends overdue requests, and starts a repair if one is due.
    pub(super) fn turn(self: &Rc<Self>, now: Instant) {
        let Shared { config, replicas, .. } = &*self.shared;
        self.parts.borrow_mut().retain(|_, requested| now.since(requested.at) < PART_WAIT_MAX);
        // Leaders repeat their offers with every heartbeat, and repairs retry with every tick.
        let claim_time = REST + config.times.tick * (config.times.heartbeat_ticks * 2);
        if self.claimed_at.get().is_some_and(|at| now.since(at) >= claim_time) {
            self.claimed_at.set(None);
            config.permits.fetches.withdraw(config.core());
        }
        let Some(shard) = replicas.borrow().repair_due(now) else { return };
        let Some(permit) = self.take_permit(shard, now) else { return };
        let Some(offer) = replicas.borrow_mut().begin_repair(shard, now) else { return };
        self.start(shard, offer, permit);
    }

    /// Fetches a leader's snapshot, or refuses it until the leader offers it again.
    pub(super) fn offered(self: &Rc<Self>, shard: ShardId, offer: SnapshotOffer, now: Instant) {
        self.resting.borrow_mut().retain(|_, until| now < *until);
        if !self.resting.borrow().contains_key(&shard)
            && let Some(permit) = self.take_permit(shard, now)
        {
            return self.start(shard, offer, permit);
        }
        self.shared.with(shard, |group| group.raft.install_failed());
    }

    /// Accepts a part, if it was requested.
    pub(super) fn part_received(&self, part: TablePart) {
        if let Some(requested) = self.parts.borrow_mut().remove(&part.number) {
            requested.sender.send(part);
        }
    }

    pub(super) fn link_down(&self, node: NodeId) {
        self.parts.borrow_mut().retain(|_, requested| requested.from != node);
    }

    /// Takes a permit unless this core is fetching. If the node has none left, the core waits for one.
    fn take_permit(&self, shard: ShardId, now: Instant) -> Option<Permit> {
        if let Some(fetching) = self.shared.fetching.get() {
            self.is_awaited.set(self.is_awaited.get() || fetching != shard);
            return None;
        }
        let permit = self.shared.config.permits.fetches.take(self.shared.config.core());
        self.claimed_at.set(permit.is_none().then_some(now));
        permit
    }

    fn start(self: &Rc<Self>, shard: ShardId, offer: SnapshotOffer, permit: Permit) {
        let config = &self.shared.config;
        let is_joining = config.members.get().member(config.node()).is_some_and(|own| !own.state.may_vote());
        let is_new = (is_joining || self.is_arriving(shard))
            && self.shared.with(shard, |group| group.state.runs().is_empty());
        let rate = Some(config.snapshots.join_bytes_per_s).filter(|rate| is_new && *rate > 0);
        let part_time = rate.map(|rate| Duration::from_nanos(PART_BYTES_MAX as u64 * 1_000_000_000 / rate));
        self.shared.fetching.set(Some(shard));
        self.is_awaited.set(false);
        let catalog = config.members.get();
        let free_bytes = self.shared.with(shard, |group| group.storage.disk.free_bytes());
        let attempt =
            Attempt { shard, since: catalog.held_since(shard, config.node()), from: offer.from, free_bytes };
        let is_deleted = catalog.deleted_groups();
        self.advance.borrow_mut().begin(attempt, |group| !is_deleted(group));
        self.progress.set(None);
        self.shared.with(shard, |group| group.storage.may_have_parts = true);
        let fetch = self.shared.with(shard, |group| Fetch {
            pace: part_time.map(JoinPace::new).into(),
            shard,
            from: offer.from,
            index_min: offer.index,
            lane: group.storage.lane.clone(),
            settings: config.snapshots,
            kv: config.machine(shard),
            kind: group.kind.machine(),
            group: Arc::clone(&group.storage.name),
            progress: Rc::clone(&self.progress),
        });
        self.env.spawn(Rc::clone(self).run(fetch, permit));
    }

    fn is_arriving(&self, shard: ShardId) -> bool {
        self.shared.config.has_arrival(shard, |node| node == self.shared.config.node())
    }

    /// The time between two parts of a paced fetch. A slow move must not delay the repair of a voter.
    fn part_time(&self, fetch: &Fetch<E>) -> Option<Duration> {
        let pace = fetch.pace.get()?;
        let is_awaited = self.is_awaited.get() || self.shared.config.permits.fetches.are_awaited();
        if is_awaited && self.is_arriving(fetch.shard) { None } else { Some(pace.part_time()) }
    }

    /// Fetches a snapshot and installs it, or reports the failure to the replica. The permit is released in
    /// both cases.
    async fn run(self: Rc<Self>, fetch: Fetch<E>, permit: Permit) {
        let shard = fetch.shard;
        let _guard = self.shared.with(shard, |group| group.storage.guard.clone());
        let group = &fetch.group;
        let from = fetch.from;
        let began = self.env.now();
        let outcome = match self.receive(&fetch).await {
            Ok(receiver) => self.install_fetched(&fetch, receiver).await,
            Err(failure) => Err(failure),
        };
        self.shared.counters.borrow_mut().fetch_ended(outcome.is_ok());
        self.advance.borrow_mut().end(self.progress.get(), outcome.is_ok());
        match outcome {
            Ok((files, retired, replaced)) => {
                drop(permit);
                let index = files.runs[0].index;
                let bytes = files.bytes();
                let ms = self.env.now().since(began).as_millis();
                tracing::info!(
                    target: LOG_TARGET,
                    %shard, %group, %from, %index, bytes, ms, "fetched and installed a table"
                );
                self.shared.free(shard, retired, &replaced, DeadValues::All).await;
            }
            Err(failure) => {
                tracing::warn!(
                    target: LOG_TARGET,
                    %shard, %group, %from, %failure, "fetching a table failed; retried if still needed"
                );
                if (failure.is_disk_full() || matches!(failure, FetchError::Unwanted))
                    && let Err(source) = remove_parts(&self.env, &fetch.lane, shard).await
                {
                    tracing::warn!(
                        target: LOG_TARGET, %shard, %group, %source, "cannot remove an incomplete table"
                    );
                }
                self.shared.fetching.set(None);
                self.resting.borrow_mut().insert(shard, self.env.now() + REST);
                self.shared.with(shard, |group| group.fetch_failed());
            }
        }
    }

    /// Receives and verifies all files of the peer's snapshot. The peer may change to another at any part of
    /// an unlisted table.
    async fn receive<'a>(&'a self, fetch: &'a Fetch<E>) -> Result<Receiver<'a, E>, FetchError> {
        let mut receiver = Receiver::new(&self.env, fetch).await?;
        let (mut salt, mut offset) = receiver.first_part();
        loop {
            let part = self
                .offered_part(fetch, Requested::Snapshot { index_min: fetch.index_min, salt }, offset)
                .await?;
            let named = TableRef::from(part.named);
            if part.offset == 0 && listing::is_start(&part.data) {
                let files = self.receive_listing(fetch, part).await?;
                receiver.begin(files.clone(), self.own_files(fetch.shard, &files)).await?;
                for named in files.iter() {
                    self.receive_file(fetch, &mut receiver, named).await?;
                }
                // The peer closes its snapshot after some time without a request, so nothing is verified
                // before.
                return receiver.finish().await.map(|()| receiver);
            }
            if receiver.files().runs != [named] {
                let files = TableSet::of_run(named);
                receiver.begin(files.clone(), self.own_files(fetch.shard, &files)).await?;
            }
            self.keep_reserve(fetch, &receiver).await?;
            receiver.accept(&named, &part).await?;
            offset = receiver.received(named.generation).ok_or(FetchError::Unwanted)?;
            if offset == named.bytes {
                return receiver.finish().await.map(|()| receiver);
            }
            salt = part.named.salt();
            self.env.sleep(self.part_time(fetch).unwrap_or(fetch.settings.part_rest)).await;
        }
    }

    /// Requests a part of the peer's listing or only table, until the peer has one that is recent enough.
    async fn offered_part(
        &self,
        fetch: &Fetch<E>,
        file: Requested,
        offset: u64,
    ) -> Result<TablePart, FetchError> {
        let (mut timeouts, mut no_table) = (0, 0);
        loop {
            match self.request_part(fetch, file, offset).await {
                Some(part) if part.named.salt().is_some() && part.named.index >= fetch.index_min => {
                    return Ok(part);
                }
                Some(_) => (timeouts, no_table) = (0, no_table + 1),
                None => timeouts += 1,
            }
            if timeouts >= TIMEOUTS_MAX {
                return Err(FetchError::Timeout(fetch.from));
            }
            // A leader whose table is damaged steps down, and has no table until it is repaired.
            // A repair does not depend on the leader.
            let leader =
                self.shared.with(fetch.shard, |it| if it.is_damaged() { None } else { it.raft.leader() });
            if timeouts == 0
                && (no_table >= NO_TABLE_MAX || leader.is_some_and(|leader| leader != fetch.from))
            {
                return Err(FetchError::NoTable(fetch.from));
            }
            self.env.sleep(NO_TABLE_WAIT).await;
        }
    }

    /// Receives the rest of a listing.
    async fn receive_listing(&self, fetch: &Fetch<E>, first: TablePart) -> Result<TableSet, FetchError> {
        let (named, mut bytes) = (first.named, first.data.to_vec());
        while (bytes.len() as u64) < named.bytes.min(listing::LISTING_BYTES_MAX) {
            let file = Requested::Snapshot { index_min: named.index, salt: named.salt() };
            let offset = bytes.len() as u64;
            let part = self.offered_part(fetch, file, offset).await?;
            if (part.named, part.offset) != (named, offset) || part.data.is_empty() {
                return Err(FetchError::NoTable(fetch.from));
            }
            bytes.extend_from_slice(&part.data);
        }
        listing::decode(&bytes)
            .filter(|files| files.runs[0].index == named.index)
            .ok_or(FetchError::InvalidPart(fetch.from))
    }

    /// Receives what is missing of a listed file.
    async fn receive_file(
        &self,
        fetch: &Fetch<E>,
        receiver: &mut Receiver<'_, E>,
        named: &TableRef,
    ) -> Result<(), FetchError> {
        let mut timeouts = 0;
        while let Some(first) = receiver.received(named.generation).filter(|first| *first < named.bytes) {
            self.keep_reserve(fetch, receiver).await?;
            let request =
                |offset| self.request_part(fetch, Requested::File { salt: named.generation }, offset);
            // With a limited rate, the parts are spread evenly: a burst would delay the calls of clients.
            let rest = fetch.settings.part_rest;
            let part_time = self.part_time(fetch);
            let began = self.env.now();
            let parts = part_time
                .map_or(PARTS_MAX, |time| (rest.div_duration_f32(time) as usize).clamp(1, PARTS_MAX));
            let due = part_time.map(|time| began + time * parts as u32);
            let requests: Vec<_> =
                (first..named.bytes).step_by(PART_BYTES_MAX).take(parts).map(request).collect();
            for (number, request) in requests.into_iter().enumerate() {
                let answer = request.await;
                if number == 0 {
                    fetch.pace.set(fetch.pace.get().map(|pace| pace.after(self.env.now().since(began))));
                }
                match answer {
                    Some(part) if part.named.salt().is_none() => return Err(FetchError::NoTable(fetch.from)),
                    Some(part) => receiver.accept(named, &part).await?,
                    None => break,
                }
            }
            timeouts = if receiver.received(named.generation) == Some(first) { timeouts + 1 } else { 0 };
            if timeouts >= TIMEOUTS_MAX {
                return Err(FetchError::Timeout(fetch.from));
            }
            self.env.sleep(due.map_or(rest, |due| due.since(self.env.now()))).await;
        }
        Ok(())
    }

    /// Returns the new files, the old state, and the salts of the replaced files.
    async fn install_fetched(
        &self,
        fetch: &Fetch<E>,
        receiver: Receiver<'_, E>,
    ) -> Result<(TableSet, Retired, Vec<u64>), FetchError> {
        let (shard, files) = (fetch.shard, receiver.files().clone());
        loop {
            match self.shared.with(shard, |group| group.reserve_install(&files.runs[0])) {
                Reservation::Made => break,
                Reservation::Unwanted => return Err(FetchError::Unwanted),
                Reservation::AfterJobs => self.env.sleep(OWN_TABLE_WAIT).await,
            }
        }
        let own = self.own_files(shard, &files);
        if !receiver.has_all_with(&own) {
            return Err(FetchError::OwnFilesReplaced);
        }
        let snapshot = receiver.install().await?;
        let before = self.shared.with(shard, |group| group.storage.files.clone());
        let runs = before.iter().map(|file| file.salt()).filter(|salt| !own.contains_key(salt)).collect();
        self.shared.fetching.set(None);
        Ok((files, self.shared.replicas.borrow_mut().install(shard, snapshot), runs))
    }

    /// Requests a part from another node. The answer is `None` if there was none in time.
    fn request_part(&self, fetch: &Fetch<E>, file: Requested, offset: u64) -> AnswerReceiver<TablePart> {
        let (sender, receiver) = answer();
        if self.shared.with(fetch.shard, |group| group.storage.is_deleted) {
            return receiver;
        }
        let number = self.last_number.get() + 1;
        self.last_number.set(number);
        self.parts
            .borrow_mut()
            .insert(number, PartRequested { from: fetch.from, at: self.env.now(), sender });
        let Place { node, core } = self.shared.config.place;
        let (generation, index_min) = file.encode();
        let ask = TableAsk { shard: fetch.shard, node, core, number, generation, index_min, offset };
        self.shared.replicas.borrow_mut().send(fetch.from, Parcel::TableAsk(ask));
        receiver
    }

    /// The intact files of a shard that a peer's snapshot has too, by salt.
    fn own_files(&self, shard: ShardId, snapshot: &TableSet) -> BTreeMap<u64, TableRef> {
        let files = self
            .shared
            .with(shard, |it| if it.is_damaged() { GroupFiles::default() } else { it.storage.files.clone() });
        if self.shared.config.planted.is(PlantedBug::FilesOfTwoNodesMixed) {
            return by_position(snapshot, &files);
        }
        let own: BTreeMap<u64, _> = files.iter().map(|file| (file.salt(), file)).collect();
        let same = |theirs: &TableRef| {
            own.get(&theirs.generation)
                .filter(|own| own.named_by_salt() == *theirs)
                .map(|own| (own.salt(), own.named()))
        };
        snapshot.iter().filter_map(same).collect()
    }
}

/// For a planted bug: takes the own value files for those of a peer.
fn by_position<E: Env>(snapshot: &TableSet, own: &GroupFiles<E>) -> BTreeMap<u64, TableRef> {
    snapshot.values.iter().zip(own.values()).map(|(it, own)| (it.generation, own.file.named())).collect()
}
