//! The snapshots that a replica serves to its peers. Their files stay open while they are requested, even if
//! merges have replaced them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_env::{Env, Instant};
use distribkv_log::{TableRef, TableSet};
use distribkv_state::engine::table::{Part, checksum};

use crate::route::parcel::{PART_BLOCK_BYTES, PART_BYTES_MAX, TableAsk, TableName, TablePart};
use crate::storage::files::SharedTable;
use crate::storage::files::file::TableReadError;
use crate::storage::transfer::listing;
use crate::storage::transfer::server::TableServer;

/// The time without requests after which a snapshot is closed, and that on a disk that is short of space.
const IDLE_MAX: Duration = Duration::from_secs(60);
const IDLE_MAX_IF_SHORT: Duration = Duration::from_secs(2);

/// The source of the answer to a request for a part.
pub(crate) enum Source<E: Env> {
    Table(Rc<TableServer<E>>),
    /// A listing, with its name.
    Listing(TableRef, Bytes),
}

/// The snapshot that each peer fetches.
pub(crate) struct Served<E: Env> {
    peers: BTreeMap<NodeId, Pinned<E>>,
}

struct Pinned<E: Env> {
    /// The listing or the only table, named by its salt.
    named: TableRef,
    listing: Option<Bytes>,
    /// By salt.
    files: BTreeMap<u64, Rc<TableServer<E>>>,
    asked_at: Instant,
}

impl<E: Env> Default for Served<E> {
    fn default() -> Self {
        Self { peers: BTreeMap::new() }
    }
}

impl<E: Env> Served<E> {
    /// Whether a request continues to fetch the listing or the only table of the peer's snapshot.
    pub(crate) fn continues(&self, ask: &TableAsk) -> bool {
        let named = self.peers.get(&ask.node).map(|pinned| pinned.named);
        named.is_some_and(|named| named.generation == ask.generation && named.index >= ask.index_min)
    }

    /// Pins a snapshot for a peer. Unless it `is_listed`, it consists of one run.
    pub(crate) fn pin(
        &mut self,
        peer: NodeId,
        runs: Vec<SharedTable<E>>,
        values: Vec<SharedTable<E>>,
        is_listed: bool,
        asked_at: Instant,
    ) {
        let [of_runs, of_values] =
            [&runs, &values].map(|files| files.iter().map(|it| it.file.named_by_salt()).collect());
        let set = TableSet { runs: of_runs, values: of_values };
        let listing = is_listed.then(|| listing::encode(&set));
        let named = listing.as_ref().map_or(set.runs[0], |listing| {
            let id = checksum(0, Part::Index, 0, listing).max(1);
            TableRef { generation: id, bytes: listing.len() as u64, footer_checksum: id, ..set.runs[0] }
        });
        let mut before = self.peers.remove(&peer).map(|pinned| pinned.files).unwrap_or_default();
        let server = |SharedTable { file, index }: SharedTable<E>| {
            let open = before.remove(&file.salt()).filter(|server| Rc::ptr_eq(server.file(), &file));
            (file.salt(), open.unwrap_or_else(|| Rc::new(TableServer::new(file, index))))
        };
        let files = runs.into_iter().chain(values).map(server).collect();
        self.peers.insert(peer, Pinned { named, listing, files, asked_at });
    }

    /// The listing or the only table of a peer's snapshot.
    pub(crate) fn start(&mut self, peer: NodeId, now: Instant) -> Option<Source<E>> {
        let pinned = self.peers.get_mut(&peer)?;
        pinned.asked_at = now;
        match &pinned.listing {
            Some(listing) => Some(Source::Listing(pinned.named, listing.clone())),
            None => pinned.files.get(&pinned.named.generation).cloned().map(Source::Table),
        }
    }

    /// A file of a peer's snapshot.
    pub(crate) fn file(&mut self, peer: NodeId, salt: u64, now: Instant) -> Option<Source<E>> {
        let pinned = self.peers.get_mut(&peer)?;
        pinned.asked_at = now;
        pinned.files.get(&salt).cloned().map(Source::Table)
    }

    /// Closes the snapshots that have a file, because it is damaged.
    pub(crate) fn close(&mut self, salt: u64) {
        self.peers.retain(|_, pinned| !pinned.files.contains_key(&salt));
    }

    /// Closes the snapshots that are no longer requested.
    pub(crate) fn close_idle(&mut self, is_disk_short: bool, now: Instant) {
        let idle_max = if is_disk_short { IDLE_MAX_IF_SHORT } else { IDLE_MAX };
        self.peers.retain(|_, pinned| now.since(pinned.asked_at) < idle_max);
    }
}

/// Reads and verifies the part that a peer requested, or the first one if it requested another table.
pub(crate) async fn read_part<E: Env>(
    env: &E,
    source: &Source<E>,
    ask: &TableAsk,
) -> Result<TablePart, TableReadError> {
    let named = match source {
        Source::Table(server) => server.file().named_by_salt(),
        Source::Listing(named, _) => *named,
    };
    let offset = if named.generation == ask.generation { ask.offset.min(named.bytes) } else { 0 };
    let offset = offset - offset % PART_BLOCK_BYTES as u64;
    let data = match source {
        Source::Table(server) => server.part(env, offset, PART_BYTES_MAX).await?,
        Source::Listing(_, bytes) => {
            bytes.slice(offset as usize..bytes.len().min(offset as usize + PART_BYTES_MAX))
        }
    };
    let TableAsk { shard, core, number, .. } = *ask;
    Ok(TablePart { shard, core, number, named: named.into(), offset, data })
}

/// The answer to a request if there is no such table yet, or it is damaged. It names an empty table.
pub(crate) fn no_part(&TableAsk { shard, core, number, .. }: &TableAsk) -> TablePart {
    let named = TableName { generation: 0, index: Index(0), term: Term(0), bytes: 0, footer_checksum: 0 };
    TablePart { shard, core, number, named, offset: 0, data: Bytes::new() }
}
