//! The task of a core that fetches a snapshot from another node, for a leader's offer or for a repair.
//!
//! The requests limit the rate: a few parts are in flight at a time, with a pause after them. A core fetches
//! one snapshot at a time, and the [permits](crate::runner_config::Permits) limit them across the node.
//!
//! Invariant: a request for a part ends with the part or with a timeout.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Index, ShardId};
use distribkv_env::Env;
use distribkv_env::signal::AnswerReceiver;
use distribkv_log::{TableRef, TableSet};
use distribkv_raft::SnapshotOffer;
use distribkv_state::engine::values::Marks;

use super::Runner;
use super::fetches::FetchRequest;
use super::jobs::Garbage;
use crate::route::parcel::{PART_BYTES_MAX, TablePart};
use crate::runner_config::Permit;
use crate::storage::transfer::listing;
use crate::storage::transfer::receiver::{Fetch, FetchError, PartRequest, Receiver, remove_parts};

const LOG_TARGET: &str = "distribkv::shard::runner::tables";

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

impl<E: Env> Runner<E> {
    /// Fetches a leader's snapshot, unless this core is already fetching one.
    pub(super) fn fetch_offered(&self, shard: ShardId, offer: SnapshotOffer) {
        let now = self.env.now();
        let Some(permit) = self.with_tables(|tables| tables.accept_offer(shard, now)) else { return };
        self.start_fetch(FetchRequest { shard, offer, index_min: offer.index }, permit);
    }

    /// Starts a fetch, unless this core is already fetching a snapshot. In that case the caller retries.
    pub(super) fn start_fetch(&self, request: FetchRequest, permit: Permit) {
        let Some(fetch) = self.with_tables(|tables| tables.begin_fetch(request)) else { return };
        self.env.spawn(self.clone().run_fetch(fetch, permit));
    }

    /// Fetches a snapshot and installs it, or reports the failure to the replica. The permit is released in
    /// both cases.
    async fn run_fetch(self, fetch: Fetch<E>, permit: Permit) {
        let (shard, group, from, began) = (fetch.shard, fetch.group, fetch.from, self.env.now());
        let outcome = match self.receive(&fetch).await {
            Ok(receiver) => self.install_fetched(&fetch, receiver).await,
            Err(failure) => Err(failure),
        };
        self.with_tables(|tables| tables.counters().fetch_ended(outcome.is_ok()));
        match outcome {
            Ok((files, garbage)) => {
                drop(permit);
                let (index, bytes, ms) =
                    (files.runs[0].index, files.bytes(), self.env.now().since(began).as_millis());
                tracing::info!(
                    target: LOG_TARGET,
                    %shard, %group, %from, %index, bytes, ms, "fetched and installed a table"
                );
                self.free(shard, garbage).await;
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
                self.with_tables(|tables| tables.fetch_failed(shard, self.env.now()));
            }
        }
    }

    /// Receives and verifies all files of the peer's snapshot. The peer may change to another at any part of
    /// an unlisted table.
    async fn receive<'a>(&'a self, fetch: &'a Fetch<E>) -> Result<Receiver<'a, E>, FetchError> {
        let mut receiver = Receiver::new(&self.env, fetch).await?;
        let mut next = receiver.offer_request();
        loop {
            let part = self.offered_part(fetch, next).await?;
            let named = TableRef::from(part.named);
            if part.offset == 0 && listing::is_start(&part.data) {
                let files = self.receive_listing(fetch, part).await?;
                self.begin(fetch, &mut receiver, files.clone()).await?;
                for named in files.iter() {
                    self.receive_file(fetch, &mut receiver, named).await?;
                }
                // The peer closes its snapshot after some time without a request, so nothing is verified
                // before.
                return receiver.finish().await.map(|()| receiver);
            }
            if receiver.files().runs != [named] {
                self.begin(fetch, &mut receiver, TableSet::of_run(named)).await?;
            }
            receiver.accept(&named, &part).await?;
            let offset = receiver.received(named.generation).ok_or(FetchError::Unwanted)?;
            if offset == named.bytes {
                return receiver.finish().await.map(|()| receiver);
            }
            next = PartRequest { generation: named.generation, offset, ..next };
            self.env.sleep(fetch.pace.get().map_or(fetch.settings.part_rest, |pace| pace.part_time())).await;
        }
    }

    async fn begin(
        &self,
        fetch: &Fetch<E>,
        receiver: &mut Receiver<'_, E>,
        files: TableSet,
    ) -> Result<(), FetchError> {
        let own = self.with_tables(|tables| tables.own_files(fetch.shard, &files));
        receiver.begin(files, own).await
    }

    /// Requests a part of the peer's listing or only table, until the peer has one that is recent enough.
    async fn offered_part(&self, fetch: &Fetch<E>, next: PartRequest) -> Result<TablePart, FetchError> {
        let (mut timeouts, mut no_table) = (0, 0);
        loop {
            match self.request_part(fetch, next).await {
                Some(part) if part.named.generation != 0 && part.named.index >= fetch.index_min => {
                    return Ok(part);
                }
                Some(_) => (timeouts, no_table) = (0, no_table + 1),
                None => timeouts += 1,
            }
            if timeouts >= TIMEOUTS_MAX {
                return Err(FetchError::Timeout(fetch.from));
            }
            // A leader whose table is damaged steps down, and has no table until it is repaired.
            let is_deposed = || self.with_tables(|tables| tables.is_deposed(fetch.shard, fetch.from));
            if timeouts == 0 && (no_table >= NO_TABLE_MAX || is_deposed()) {
                return Err(FetchError::NoTable(fetch.from));
            }
            self.env.sleep(NO_TABLE_WAIT).await;
        }
    }

    /// Receives the rest of a listing.
    async fn receive_listing(&self, fetch: &Fetch<E>, first: TablePart) -> Result<TableSet, FetchError> {
        let (named, mut bytes) = (first.named, first.data.to_vec());
        while (bytes.len() as u64) < named.bytes.min(listing::LISTING_BYTES_MAX) {
            let (index_min, offset) = (named.index.max(Index(1)), bytes.len() as u64);
            let part = self
                .offered_part(fetch, PartRequest { generation: named.generation, index_min, offset })
                .await?;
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
            let request = |offset| {
                self.request_part(
                    fetch,
                    PartRequest { generation: named.generation, index_min: Index(0), offset },
                )
            };
            // With a limited rate, the parts are spread evenly: a burst would delay the calls of clients.
            let rest = fetch.settings.part_rest;
            let (part_time, began) = (fetch.pace.get().map(|pace| pace.part_time()), self.env.now());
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
                    Some(part) if part.named.generation == 0 => return Err(FetchError::NoTable(fetch.from)),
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

    /// Requests a part from another node. The answer is `None` if there was none in time.
    fn request_part(&self, fetch: &Fetch<E>, next: PartRequest) -> AnswerReceiver<TablePart> {
        let receiver = self.with_tables(|tables| tables.request_part(fetch, next, self.env.now()));
        self.outgoing.raise();
        receiver
    }

    async fn install_fetched(
        &self,
        fetch: &Fetch<E>,
        receiver: Receiver<'_, E>,
    ) -> Result<(TableSet, Garbage), FetchError> {
        let (shard, files) = (fetch.shard, receiver.files().clone());
        loop {
            match self.with_tables(|tables| tables.reserve_install(shard, &files.runs[0])) {
                Some(true) => break,
                Some(false) => return Err(FetchError::Unwanted),
                None => self.env.sleep(OWN_TABLE_WAIT).await,
            }
        }
        let own = self.with_tables(|tables| tables.own_files(shard, &files));
        if !receiver.has_all_with(&own) {
            return Err(FetchError::OwnFilesReplaced);
        }
        let snapshot = receiver.install().await?;
        let before = self.with_tables(|tables| tables.files(shard));
        let runs = before.iter().map(|file| file.salt()).filter(|salt| !own.contains_key(salt)).collect();
        self.with_tables(|tables| tables.end_fetch());
        let retired = self.change(shard, |replica, turn| replica.install_fetched(snapshot, turn));
        let retired = retired.expect("a replica stays where it was started");
        // The ids of the cached values are those of the replaced files.
        let marks = Some(Rc::new(Marks::new(std::iter::empty(), u64::MAX)));
        Ok((files, Garbage { retired, runs, marks }))
    }
}
