//! A keyspace that follows a source with identical revisions: its record, and the commands that change it.
//!
//! ```text
//!  unused ─► Loading ◄─► Following ◄─► Fencing ◄─► Sealed ─► Serving
//!               ▲            ▲                                 ▲ │
//!               └────────────┴────────── Fenced ◄──────────────┴─┘   the source of a switch
//! ```
//!
//! Invariants:
//! - At each readable revision, a mirror has the source's keys, values, revisions, versions and lease ids.
//! - A command names the epoch that its sender has read, and is refused in any other.
//! - A restore leaves a mirror or a fenced source fenced.
//! - Every command can be repeated.
//! - Only a sealed mirror continues the source's revisions. Any other promotion jumps.
//! - A mirror expires no lease, and serves no write, renewal or linearizable read of a client. A loading one
//!   serves no key.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::{Planted, PlantedBug};

use super::key_value::{KeyValue, LeaseId};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// It is no mirror, or no longer one.
    #[default]
    Serving,
    /// It has a part of a snapshot, and serves no keys.
    Loading,
    Following,
    /// It follows, and its source may refuse writes.
    Fencing,
    /// It has the final revision and the leases of a source that refuses writes.
    Sealed,
    /// It was the source of a switch, and may become a mirror of its successor.
    Fenced,
}

impl Stage {
    #[must_use]
    pub fn name(self) -> &'static str {
        ["serving", "loading", "following", "fencing", "sealed", "fenced"][self as usize]
    }

    /// Whether it takes the revisions of its source.
    #[must_use]
    pub fn follows(self) -> bool {
        matches!(self, Self::Following | Self::Fencing | Self::Sealed)
    }
}

/// The record of a keyspace that is or was a mirror. The default is that of any other keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mirror {
    pub stage: Stage,
    /// Each load, fence, unseal and promotion raises it.
    pub epoch: u64,
    /// The token of the command that raised the epoch.
    pub token: u64,
    /// The cluster id of the source.
    pub source: u64,
    /// The arguments of kvctl that name the source. They are only shown to operators.
    pub address: String,
    /// The revision of the last load. Its events are missing.
    pub base: Revision,
    /// The number of loads that have begun.
    pub loads: u64,
    /// The newest revision that was seen in the source.
    pub source_revision: Revision,
    /// When the newest revision arrived, in milliseconds since 1970. 0: it came with a load.
    pub written_ms: u64,
    /// The mirror has all writes that the source had at this time.
    pub complete_ms: u64,
    /// The revision of the source's users that were copied last.
    pub users_revision: u64,
    /// The operators that came from the source. A later copy may remove these, but no others.
    pub operators: Vec<String>,
}

impl Mirror {
    /// The record of a restored keyspace that refused writes. The other side of its mirror may still serve.
    pub(super) fn fenced(source: u64, address: String) -> Box<Self> {
        Box::new(Self { stage: Stage::Fenced, source, address, ..Self::default() })
    }
}

/// A change of a mirror, or of its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorCommand {
    /// The cluster id of the source.
    pub source: u64,
    pub epoch: u64,
    /// A random number, by which a repeated command is recognized.
    pub token: u64,
    pub step: Step,
}

/// A key with the version 0 is a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Begins a load at the revision of a snapshot, and discards the history.
    Begin {
        base: Revision,
        address: String,
        complete_ms: u64,
    },
    /// Replaces keys during a load. They are in ascending order, and their leases exist.
    Load(Vec<KeyValue>),
    /// Ends a load or a fence. In a fenced source, it begins to follow the successor.
    Follow {
        address: String,
    },
    /// Applies consecutive whole revisions. It skips older ones, and compares the newest applied one.
    Replay {
        changes: Vec<KeyValue>,
        leases: Vec<(LeaseId, u64)>,
        written_ms: u64,
    },
    /// Sets the times to live of leases. 0 removes a lease, unless it has keys.
    Leases(Vec<(LeaseId, u64)>),
    Compact(Revision),
    /// Records how far the mirror is behind.
    Report {
        source_revision: Revision,
        complete_ms: u64,
    },
    /// Records a copy of the users.
    Users {
        revision: u64,
        operators: Vec<String>,
    },
    /// Begins a fence, or removes the seal.
    Fence,
    /// Seals a mirror that has this revision, and leases with this [digest](MirrorStatus::digest_of).
    Seal {
        revision: Revision,
        lease_digest: u64,
    },
    /// Serves clients. Without a seal, it has to skip some revisions.
    Promote {
        skipped: u64,
    },
    /// Fences a source, for the mirror with the command's cluster id.
    Close {
        address: String,
    },
    /// Undoes that, and refuses it if it is still on its way.
    Reopen,
}

/// A read that a mirror serves in any stage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MirrorQuery {
    /// The status with those of some leases that exist. `None`: with all.
    Status(Option<Vec<LeaseId>>),
    /// The first keys from `start` on that fit into a size.
    Keys { start: Bytes, bytes_max: usize },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirrorStatus {
    pub mirror: Mirror,
    pub revision: Revision,
    pub compacted: Revision,
    pub keys: u64,
    pub lease_count: u64,
    /// The requested leases, with their times to live in seconds.
    pub leases: Vec<(LeaseId, u64)>,
}

impl MirrorStatus {
    /// Whether the keyspace was never written.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.mirror.stage == Stage::Serving && self.revision == Revision(1) && self.lease_count == 0
    }
}

impl MirrorCommand {
    /// Whether it has raised the epoch already.
    pub(super) fn is_repeated(&self, mirror: &Mirror) -> bool {
        (mirror.token, mirror.epoch) == (self.token, self.epoch.wrapping_add(1))
    }

    /// The record after the command. `None`: it is refused.
    pub(super) fn next(&self, status: &MirrorStatus, lease_digest: u64, planted: Planted) -> Option<Mirror> {
        use Stage::{Fenced, Fencing, Following, Loading, Sealed, Serving};
        let (mut next, stage, revision) = (status.mirror.clone(), status.mirror.stage, status.revision);
        let mut is_current = self.epoch == next.epoch;
        if planted.is(PlantedBug::MirrorOldEpochAccepted) {
            is_current = true;
        }
        if !is_current || (stage != Serving && self.source != next.source) {
            return None;
        }
        let raised = |stage| Mirror {
            stage,
            epoch: status.mirror.epoch + 1,
            token: self.token,
            ..status.mirror.clone()
        };
        match (&self.step, stage) {
            (Step::Begin { base, address, complete_ms }, Serving | Loading | Following | Fenced)
                if may_load(status, *base) =>
            {
                next = Mirror { source: self.source, address: address.clone(), ..raised(Loading) };
                (next.base, next.source_revision, next.loads) = (*base, *base, next.loads + 1);
                (next.written_ms, next.complete_ms) = (0, *complete_ms);
            }
            (Step::Follow { address }, Loading | Following | Fencing | Fenced) => {
                (next.stage, next.address) = (Following, address.clone());
            }
            (Step::Replay { changes, written_ms, .. }, Following | Fencing | Sealed) => {
                if let Some(last) = changes.last().filter(|last| last.mod_revision > revision) {
                    next = if stage == Sealed { raised(Fencing) } else { next };
                    next.source_revision = next.source_revision.max(last.mod_revision);
                    next.written_ms = *written_ms;
                }
            }
            (&Step::Report { source_revision, complete_ms }, Following | Fencing | Sealed) => {
                next = if stage == Sealed && source_revision > revision { raised(Fencing) } else { next };
                next.source_revision = next.source_revision.max(source_revision);
                next.complete_ms = next.complete_ms.max(complete_ms);
            }
            (Step::Load(_), Loading)
            | (Step::Leases(_), Loading | Following | Fencing)
            | (Step::Compact(_), Following | Fencing | Sealed) => {}
            (Step::Users { revision, operators }, Loading | Following) => {
                (next.users_revision, next.operators) = (*revision, operators.clone());
            }
            (Step::Fence, Following | Fencing | Sealed) => next = raised(Fencing),
            (&Step::Seal { revision: end, lease_digest: digest }, Fencing | Sealed)
                if (end, digest) == (revision, lease_digest) =>
            {
                next.stage = Sealed;
            }
            (Step::Promote { .. }, Sealed)
            | (Step::Promote { skipped: 1.. }, Following | Fencing | Fenced)
            | (Step::Reopen, Serving | Fenced) => next = Mirror { operators: Vec::new(), ..raised(Serving) },
            (Step::Close { address }, Serving | Fenced) => {
                next = Mirror { source: self.source, address: address.clone(), ..raised(Fenced) };
                (next.source_revision, next.users_revision) = (revision, 0);
                (next.written_ms, next.complete_ms) = (0, 0);
            }
            _ => return None,
        }
        Some(next)
    }
}

/// A load replaces keys without history, so clients must not have read them at its revision.
fn may_load(status: &MirrorStatus, base: Revision) -> bool {
    match status.mirror.stage {
        Stage::Serving => status.is_unused() && base >= status.revision,
        Stage::Loading => base >= status.revision,
        _ => base > status.revision,
    }
}
