//! A turn of the runner, as its replicas see it: the context that they get, and the work that they leave.

pub(crate) mod end;
pub(crate) mod receipt;

use std::sync::Arc;

use distribkv_base::ids::{CoreId, Index, NodeId, ShardId};
use distribkv_env::Instant;
use distribkv_env::stages::Stages;
use distribkv_raft::CopyRead;

use crate::calls::directory::LeaderUpdate;
use crate::calls::term_end::TermEnd;
use crate::route::export::Export;
use crate::route::parcel::{CallId, Parcel};
use crate::route::wait::{Origin, WaitKind, WaitMessage, Wake};
use crate::runner_config::Config;
use crate::storage::StorageWork;
use crate::turn::end::RunEnd;
use crate::turn::receipt::Receipt;

/// The work that a replica leaves to its runner.
#[derive(Default)]
pub(crate) struct Output {
    /// Parcels with their destinations.
    pub(crate) parcels: Vec<(NodeId, Parcel)>,
    /// They follow the long answers among the parcels to other cores.
    pub(crate) receipts: Vec<(CoreId, Receipt)>,
    /// Entries to read from the log.
    pub(crate) reads: Vec<LogRead>,
    pub(crate) storage: StorageWork,
    /// The messages of backups that have arrived.
    pub(crate) exports: Vec<Export>,
    /// Changes of leadership.
    pub(crate) news: Vec<LeaderUpdate>,
    /// Other reports to all cores. They are delivered after the changes of leadership.
    pub(crate) notices: Vec<Notice>,
    /// Whether a leader has changed its verdicts.
    pub(crate) has_verdicts: bool,

    /// The reason to end the process.
    pub(crate) end: Option<RunEnd>,
}

/// Entries to read from the log.
pub(crate) struct LogRead {
    pub(crate) shard: ShardId,
    pub(crate) purpose: ReadPurpose,
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) bytes_max: usize,
}

/// The context that a turn passes to its replicas.
pub(crate) struct Turn<'a> {
    pub(crate) config: &'a Config,
    pub(crate) now: Instant,
    pub(crate) random: u64,
    /// Whether the node has [`Level::VERDICTS`](distribkv_base::level::Level::VERDICTS).
    pub(crate) gives_verdicts: bool,
    pub(crate) out: &'a mut Output,
    /// Measures stages; `None`: nothing is measured.
    pub(crate) watch: Option<Watch<'a>>,
}

impl Turn<'_> {
    /// Ends waits for the keys of a shard.
    pub(crate) fn wake_waits(&mut self, shard: ShardId, origin: Origin, cause: Wake, numbers: Vec<u64>) {
        let kind = WaitKind::Wake(cause, numbers);
        let message = WaitMessage { from: self.config.node(), shard, origin, kind };
        self.out.parcels.push((origin.node, Parcel::Wait(message)));
    }

    /// Answers a message that has not reached a leader.
    pub(crate) fn refuse_wait(&mut self, message: WaitMessage) {
        let numbers = match message.kind {
            WaitKind::Add { number, .. } => vec![number],
            WaitKind::Keep(numbers) => numbers,
            WaitKind::Remove(_) | WaitKind::Wake(..) => return,
        };
        self.wake_waits(message.shard, message.origin, Wake::Lost, numbers);
    }
}

/// The stages of a core, with the clock that measures them. Decisions never depend on this clock.
#[derive(Clone, Copy)]
pub(crate) struct Watch<'a> {
    pub(crate) stages: &'a Stages,
    pub(crate) clock: &'a dyn Fn() -> Instant,
}

/// The purpose of a read of log entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPurpose {
    /// Applying them.
    Apply,
    /// Sending them to a follower that is far behind.
    Follower(NodeId),
    /// Copying them to a replica that has no leader.
    Copy(CopyRead),
    /// Answering this call of an archiver, from an offset of the first entry.
    Archive(CallId, u32),
}

/// A report to all cores of a node, other than a change of a leader.
#[derive(Clone, Debug)]
pub enum Notice {
    /// The entries of earlier terms are final.
    TermEnd(Arc<TermEnd>),
    /// The replica has fallen too far behind to serve clients, or has caught up.
    Lag {
        shard: ShardId,
        /// Whether it is behind.
        is_lagging: bool,
    },
    /// Signs of life from a peer have begun or ended.
    Presence { node: NodeId, is_present: bool },
    /// A busy core needs the memory that the caches of idle ones hold.
    MemoryShort,
    /// With placement: the announcements of the peers have changed.
    Announced,
    /// Other links between the members are cut.
    Links,
    /// With placement, only to the core of the system group: a part of the own announcement has changed.
    Posted,
}
