//! Why a command on a mirror fails, each with its message and exit status.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use distribkv_archive::ArchiveError;
use distribkv_archive::mirroring::Conflict;
use distribkv_base::ids::Revision;
use distribkv_client::Error;
use distribkv_state::etcd_snapshot::SnapshotError;
use distribkv_state::mvcc::{Refusal, Stage};

use crate::shared::escape::escape;
use crate::shared::failure::{Failure, UNAVAILABLE, UNKNOWN, USAGE, advice_for_root, last_attempt};

const RELOAD: &str = "The mirror keeps its keys. If the source is right, `kvctl mirror run --reload` takes \
                      its keys once it has a higher revision; otherwise use a new keyspace";
const SAVE_OR_SERVE: &str =
    "save them with `kvctl backup`, or stop it and serve them with `kvctl mirror promote --force`";
const SERVE_INCOMPLETE: &str = "stop it, and serve them with `kvctl mirror promote --force --incomplete`";

#[derive(Debug, thiserror::Error)]
pub enum MirrorFault {
    #[error("the source failed: {}", failure_of_source(.0))]
    Source(Error),
    #[error("the target failed: {}{}", last_attempt(.0), advice_for_root(.0, "--user"))]
    Target(Error),
    #[error("the {0} has a node without mirrors: upgrade all its nodes first")]
    OldVersion(&'static str),
    #[error("the {0} sent an answer that this kvctl cannot read: upgrade kvctl")]
    Unreadable(&'static str),
    #[error("the keyspace of the target was replaced or created again")]
    Replaced,
    #[error(
        "the target is in use at revision {0}, and a mirror needs a keyspace that was never written: create \
         one, and name it with --keyspace. Nothing was changed"
    )]
    Used(Revision),
    #[error("the target is no mirror; `kvctl mirror run` starts one. Nothing was changed")]
    NoMirror,
    #[error("the mirror is {}: see `kvctl mirror status`. Nothing was changed", .0.name())]
    WrongStage(Stage),
    #[error(
        "the source has the cluster id {found:x}, but the mirror follows {wanted:x}. Nothing was changed"
    )]
    WrongSource { found: u64, wanted: u64 },
    #[error("the address of the source leads to the target itself")]
    SourceIsTarget,
    #[error("the source is itself {}: see `kvctl mirror status` there{}", .0.name(), advice_for_stage(.0))]
    SourceIsMirror(Stage),
    #[error(
        "the source has access control and the target has none, so every client could read and change the \
         keys. Run `kvctl auth enable` in the target first. `kvctl mirror run --allow-public` copies anyway"
    )]
    Unprotected,
    #[error(
        "while it is fenced, etcd before 3.6 may let any client change its users and roles. Upgrade it, or \
         let only trusted hosts reach it and pass --allow-user-changes. Nothing was changed"
    )]
    ExposesUsers,
    #[error("the source has another history than the mirror: {0}. {RELOAD}")]
    OtherHistory(String),
    #[error(
        "the source may have another history than the mirror: it has compacted its events, and lacks the \
         mirror's newest put, of the key {:.200} at revision {revision}. The mirror keeps its keys. If the \
         source was restored or wiped, they may be the only copy: {}. To replace them with \
         the source's keys, repeat this command once with --reload",
        escape(.key),
        if *.is_loading { SERVE_INCOMPLETE } else { SAVE_OR_SERVE }
    )]
    UnknownHistory { key: Bytes, revision: Revision, is_loading: bool },
    #[error("{}", text_of(.0))]
    Conflict(Conflict),
    #[error(
        "a key of the source exceeds the target's --max-request-bytes: raise that to the value of the source"
    )]
    TooLarge,
    #[error("the snapshot of the source cannot be used: {0}{advice}", advice = advice_for_snapshot(.0))]
    Snapshot(SnapshotError),
    #[error("{0}")]
    NoSpool(ArchiveError),
    #[error("cannot use a temporary file: {0}; set TMPDIR")]
    Spool(io::Error),
    /// A later attempt may succeed.
    #[error("{0}")]
    Later(String),
    #[error("{0}. Nothing was changed")]
    NotReady(String),
    #[error("{0}. Nothing was changed")]
    Refused(String),
    #[error("the source has the alarm {0}: solve its cause, and clear it with `etcdctl alarm disarm`")]
    Alarm(String),
    #[error(
        "the source is fenced for another mirror, whose cluster id is {0:x}. Do not disarm that alarm: run \
         `kvctl mirror status` in that cluster, and `unfence` there unless that mirror is promoted"
    )]
    OtherFence(u64),
    #[error(
        "the source has a user without the role root that has the name of an operator of the target{name}. \
         Delete one of the two: `etcdctl user delete NAME` in the source, or `kvctl user delete NAME` in the \
         target. Until then, no users are copied",
        name = .0.as_ref().map(|name| format!(": {name:?}")).unwrap_or_default()
    )]
    NameOfOperator(Option<String>),
    #[error(
        "the source's user {0:?} has the role root, and would become an operator of the whole target, with \
         its other keys, keyspaces and users. Mirror into a created keyspace, or pass --allow-operators. \
         Until then, no users are copied"
    )]
    NewOperator(String),
    #[error(
        "{0}. Its member at {1} answers, but the fence cannot be tested without a quorum. Start the other \
         members, or stop all of them, and repeat the command. Nothing was changed"
    )]
    NoQuorum(Box<Self>, String),
    #[error(
        "the source cannot be fenced safely: {0}. Stop its clients, and move it by snapshot or with `kvctl \
         import-etcd`"
    )]
    NoFence(String),
    #[error("the mirror was not sealed within {0:?}: check that `kvctl mirror run` is running")]
    NotSealed(Duration),
    #[error(
        "the source takes writes now, but its member at {0} does not answer, and may still deliver the \
         alarm. Repair or stop that member. If it has stopped or its host is off, leave its address out"
    )]
    MayHoldAlarm(String),
    #[error("interrupted")]
    Interrupted,
    #[error("{0}. The source takes writes again")]
    Unfenced(Box<Self>),
    #[error("{0}. THE SOURCE MAY STILL REFUSE WRITES: run `{1}`")]
    StillFenced(Box<Self>, String),
    #[error(
        "the source still answers at {0}. A fenced etcd serves reads and renews leases, so a lock could have \
         two holders. Stop all its members, or cut its clients off and pass --clients-moved. Nothing was \
         changed"
    )]
    SourceAnswers(String),
    #[error("{0}. The seal is removed, and the mirror is not promoted: fence the source again")]
    FenceLifted(String),
    #[error("{0}. The mirror may have been promoted: see `kvctl mirror status`")]
    MaybePromoted(Box<Self>),
}

impl From<MirrorFault> for Failure {
    fn from(fault: MirrorFault) -> Self {
        let text = fault.to_string();
        match fault {
            MirrorFault::Source(error @ Error::TryAgain { .. })
            | MirrorFault::Target(error @ Error::TryAgain { .. }) => Self::Call(text, error),
            _ => Self::Exit(fault.code(), text),
        }
    }
}

impl From<Conflict> for MirrorFault {
    fn from(conflict: Conflict) -> Self {
        match conflict {
            Conflict::Refused(Refusal::Mismatch { revision }) => {
                Self::OtherHistory(format!("its revision {revision} does not fit the mirror's keys"))
            }
            Conflict::Diverged(key) => {
                Self::OtherHistory(format!("its key {:.200} does not fit the mirror's", escape(&key)))
            }
            other => Self::Conflict(other),
        }
    }
}

fn failure_of_source(error: &Error) -> String {
    let text = last_attempt(error).replace("(--cert and --key)", "(--source-cert and --source-key)");
    let text = text.replace("--cacert", "--source-cacert").replace("--connect-to", "--source-connect-to");
    let tls = if error.is_transport_error() { "; if it has TLS, pass --source-cacert" } else { "" };
    format!("{text}{tls}{}", advice_for_root(error, "--source-user"))
}

fn advice_for_stage(stage: &Stage) -> &'static str {
    if *stage == Stage::Fenced {
        ". Another mirror has fenced it: follow that one after its promotion, or run `unfence` for it"
    } else {
        ", and promote it first"
    }
}

fn advice_for_snapshot(error: &SnapshotError) -> &'static str {
    let is_limit = matches!(error, SnapshotError::Unsupported(_));
    if is_limit { ". Change or delete that in the source, and repeat the command" } else { "" }
}

fn text_of(conflict: &Conflict) -> String {
    match conflict {
        Conflict::Refused(Refusal::Mirror) => {
            "another command has changed the mirror meanwhile: see `kvctl mirror status`".into()
        }
        Conflict::Refused(Refusal::NoSpace) => {
            "the target has a NOSPACE alarm: see `kvctl alarm list`".into()
        }
        Conflict::Refused(Refusal::KeyTooLong) => "the source has a key above the limit of 64 KiB".into(),
        Conflict::Refused(Refusal::TooMany) => "the source has too many leases or operators".into(),
        Conflict::Refused(refusal) => format!("the target has refused a command: {refusal:?}"),
        Conflict::Differs(key) | Conflict::Diverged(key) => {
            format!("after the load, the key {:.200} differs", escape(key))
        }
        Conflict::NotFenced(end) => format!("the source has taken a write after its final revision {end}"),
        Conflict::UsersChanged => {
            "the source's users have changed. `run` copies them while the mirror follows: \
             check them and its log, and repeat the command"
                .into()
        }
    }
}

impl MirrorFault {
    /// Whether `run` continues after it.
    pub fn is_temporary(&self) -> bool {
        match self {
            // A certificate or a password may be on its way.
            Self::Source(_) | Self::Target(_) | Self::OldVersion(_) | Self::SourceIsTarget => true,
            Self::Later(_) | Self::Spool(_) | Self::SourceIsMirror(Stage::Fenced) => true,
            Self::Snapshot(error) => !matches!(error, SnapshotError::Unsupported(_)),
            Self::Conflict(conflict) => *conflict == Conflict::Refused(Refusal::NoSpace),
            _ => false,
        }
    }

    fn code(&self) -> u8 {
        match self {
            Self::Source(Error::ChangeRequest { .. }) | Self::Target(Error::ChangeRequest { .. }) => USAGE,
            Self::OldVersion(_) | Self::SourceIsTarget => USAGE,
            Self::StillFenced(..) | Self::MaybePromoted(_) | Self::MayHoldAlarm(_) => UNKNOWN,
            Self::Unfenced(cause) => cause.code(),
            Self::NotReady(_) | Self::NotSealed(_) | Self::Interrupted | Self::NoQuorum(..) => UNAVAILABLE,
            Self::Conflict(Conflict::UsersChanged | Conflict::NotFenced(_)) => UNAVAILABLE,
            other if other.is_temporary() => UNAVAILABLE,
            _ => USAGE,
        }
    }
}
