//! The errors of the etcd API. Clients map the texts to typed errors, so codes and texts must equal etcd's.
//!
//! Unlike in the native API, UNAVAILABLE does not imply that a request was not executed. The reason in the
//! trailer `distribkv-error-bin` still tells the two cases apart.

use distribkv_base::sentences::{PERMISSION_DENIED, REQUEST_TOO_LARGE, TOO_MANY_OPERATIONS};
use distribkv_client::wire::v1::Reason;
use distribkv_shard::route::call::{Failure, FailureKind};
use distribkv_state::mvcc::Refusal;

use super::etcd_method::EtcdMethod;
use super::status::{Code, Status};

/// A status whose message is `etcdserver: ` and the text.
pub(crate) fn etcd(code: Code, text: &str) -> Status {
    with_reason(code, Reason::Unspecified, text)
}

fn with_reason(code: Code, reason: Reason, text: &str) -> Status {
    Status::new(code, reason, format!("etcdserver: {text}"))
}

/// Whether a status has the prefix of etcd's errors, which is their only mark.
pub(crate) fn is_of_etcd(status: &Status) -> bool {
    status.error().message.starts_with("etcdserver:")
}

pub(crate) fn no_leader() -> Status {
    with_reason(Code::Unavailable, Reason::NoLeader, "no leader")
}

/// The node has had no leader since its start. etcd accepts no calls in that state, so its clients resume
/// their streams later. After the text of [`no_leader`], they would end them.
pub(crate) fn starting(method: EtcdMethod) -> Status {
    match method {
        EtcdMethod::Watch | EtcdMethod::LeaseKeepAlive => {
            with_reason(Code::Unavailable, Reason::NoLeader, "the node is starting: resume the stream")
        }
        _ => no_leader(),
    }
}

/// The replacement for a temporary failure of a login. `None`: the failure is sent as it is.
///
/// A Go client logs in before it resumes a watch, and repeats that only after UNAVAILABLE with a text that it
/// does not know. It converts etcd's texts to errors without a gRPC code, which end the watch.
pub(crate) fn of_login(failure: &Status) -> Option<Status> {
    let reason = failure.error().reason();
    let is_temporary = match failure.code() {
        Code::Unavailable => !matches!(reason, Reason::Unspecified | Reason::Damaged),
        // A throttled client must not repeat its login at once.
        Code::ResourceExhausted => reason == Reason::Overloaded && *failure != too_many_requests(),
        _ => false,
    };
    let text = || format!("{}: repeat the login", failure.error().message);
    is_temporary.then(|| Status::new(Code::Unavailable, reason, text()))
}

/// The node is shutting down.
pub(crate) fn stopped() -> Status {
    of_failure(&Failure::of(FailureKind::ShuttingDown))
}

pub(crate) fn too_many_requests() -> Status {
    of_failure(&Failure::of(FailureKind::Overloaded))
}

/// The client's own deadline has passed.
pub(crate) fn deadline_exceeded() -> Status {
    Status::new(Code::DeadlineExceeded, Reason::OutcomeUnknown, "context deadline exceeded")
}

pub(crate) fn request_too_large() -> Status {
    with_reason(Code::InvalidArgument, Reason::Limit, REQUEST_TOO_LARGE)
}

pub(crate) fn message_too_large(bytes: usize, bytes_max: usize) -> Status {
    let text = format!("grpc: received message larger than max ({bytes} vs. {bytes_max})");
    Status::new(Code::ResourceExhausted, Reason::Limit, text)
}

/// The keyspace returned another kind of answer than the request has.
pub(crate) fn mismatch() -> Status {
    etcd(Code::Internal, "the answer of the keyspace does not match the request")
}

pub(crate) fn of_refusal(refusal: Refusal) -> Status {
    let limit = |text: &str| with_reason(Code::ResourceExhausted, Reason::Limit, text);
    match refusal {
        Refusal::EmptyKey => etcd(Code::InvalidArgument, "key is not provided"),
        Refusal::DuplicateKey => etcd(Code::InvalidArgument, "duplicate key given in txn request"),
        Refusal::TooManyOps => etcd(Code::InvalidArgument, &format!("{TOO_MANY_OPERATIONS} in txn request")),
        Refusal::KeyTooLong => with_reason(Code::InvalidArgument, Reason::Limit, "key is longer than 64 KiB"),
        Refusal::KeyNotFound => etcd(Code::InvalidArgument, "key not found"),
        Refusal::LeaseNotFound => etcd(Code::NotFound, "requested lease not found"),
        Refusal::LeaseExists => etcd(Code::FailedPrecondition, "lease already exists"),
        Refusal::Compacted { .. } => etcd(Code::OutOfRange, "mvcc: required revision has been compacted"),
        Refusal::FutureRevision => etcd(Code::OutOfRange, "mvcc: required revision is a future revision"),
        Refusal::NoSpace => of_failure(&Failure::of(FailureKind::QuorumDiskFull)),
        Refusal::AnswerTooLarge { bytes } => limit(&format!(
            "answer of about {bytes} bytes is too large: use a limit or a smaller range, or omit prev_kv"
        )),
        Refusal::ChangeTooLarge => limit("request deletes too much at once: delete smaller ranges"),
        Refusal::LeaseFull => limit("lease has too many keys or bytes: use several leases"),
        Refusal::TooMany => limit("too many leases or alarms"),
        Refusal::TooMuchWork => limit("txn request examines too many keys: use fewer or smaller ranges"),
        Refusal::Closed => stopped(),
        Refusal::Mirror | Refusal::Mismatch { .. } => {
            let text = "the keyspace is a mirror or is fenced: see `kvctl mirror status`";
            with_reason(Code::Unavailable, Reason::NoLeader, text)
        }
        Refusal::NotPermitted => etcd(Code::PermissionDenied, PERMISSION_DENIED),
    }
}

pub(crate) fn of_failure(failure: &Failure) -> Status {
    let native = Status::of_failure(failure);
    let (code, text) = match failure.kind {
        FailureKind::NoLeader
        | FailureKind::DeadlineExceeded
        | FailureKind::OutcomeUnknown
        | FailureKind::TransferFailed => (Code::Unavailable, "request timed out"),
        FailureKind::NotProposed => (Code::Unavailable, "leader changed"),
        FailureKind::ShuttingDown => (Code::Unavailable, "server stopped"),
        FailureKind::Overloaded => (Code::ResourceExhausted, "too many requests"),
        FailureKind::DiskFull { .. } | FailureKind::QuorumDiskFull => {
            (Code::ResourceExhausted, "mvcc: database space exceeded")
        }
        FailureKind::Damaged | FailureKind::Refused(_) => return native,
    };
    with_reason(code, native.error().reason(), text)
}

/// The call was not executed, because its connection has lost its keyspace.
pub(crate) fn selection_outdated() -> Status {
    etcd(Code::Unavailable, "the keyspace of this port or name has changed: connect again")
}
