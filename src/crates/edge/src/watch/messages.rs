//! The requests and responses of a watch stream. They are plain data.

use distribkv_base::ids::{Revision, Term};
use distribkv_state::mvcc::KeyRange;

use super::batch::EncodedEvents;

/// The id of a watcher within its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub i64);

impl WatchId {
    /// The id in a response that belongs to no single watcher.
    pub const NONE: Self = Self(-1);
}

/// A request for a new watcher.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Create {
    /// The keys. An empty first key counts as a zero byte.
    pub keys: KeyRange,
    /// The first revision. `None`: after all changes that are acknowledged, which needs a leader.
    pub start: Option<Revision>,
    /// The id. `None`: the next free one.
    pub id: Option<WatchId>,
    /// Whether events include the version that they replace.
    pub wants_previous: bool,
    /// Whether the watcher gets periodic [`Body::Progress`] while it has no events.
    pub wants_progress: bool,
    /// Whether a large response may be split into fragments.
    pub allows_fragments: bool,
    /// Whether Puts are filtered out.
    pub omits_puts: bool,
    /// Whether deletes are filtered out.
    pub omits_deletes: bool,
}

impl Create {
    /// Watches all future changes of these keys.
    #[must_use]
    pub fn of(keys: KeyRange) -> Self {
        Self { keys, ..Self::default() }
    }
}

/// A message to the client of a stream.
#[derive(Clone, Debug)]
pub struct Response {
    /// The watcher, or [`WatchId::NONE`].
    pub watch: WatchId,
    /// With events or progress, the revision up to which the watcher is complete. 0 with
    /// [`Body::Compacted`]. Otherwise the revision of the replica.
    pub revision: Revision,
    /// The term of the replica.
    pub term: Term,
    /// The content.
    pub body: Body,
}

/// The content of a [`Response`].
#[derive(Clone, Debug)]
pub enum Body {
    /// The watcher exists.
    Created,
    /// With [`WatchId::NONE`], no watcher was created, for this reason. Otherwise the watcher was removed.
    Rejected(String),
    /// The watcher was removed on request.
    Canceled,
    /// The watcher was removed, because its next revision is below this oldest readable one.
    Compacted(Revision),
    /// There are no further events up to the revision. With [`WatchId::NONE`] this holds for all watchers.
    Progress,
    /// Events up to the end of a revision.
    Events(EncodedEvents),
    /// Events that the next response continues.
    Fragment(EncodedEvents),
}
