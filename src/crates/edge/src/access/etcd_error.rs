//! The errors of access control in the etcd API. Clients match on the texts, so they name no user or key.

use distribkv_base::sentences::{
    ETCD_INVALID_TOKEN, ETCD_USER_EMPTY, ETCD_WRONG_PASSWORD, PERMISSION_DENIED,
};
use distribkv_state::auth::Refusal;

use super::AccessError;
use crate::grpc::Code::{self, FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated};
use crate::grpc::Status;
use crate::grpc::etcd_error::{self as error, etcd};

const LOG_TARGET: &str = "distribkv::edge::etcd::auth_error";

pub(crate) fn of_access(error: AccessError) -> Status {
    match error {
        AccessError::NoCredentials => of_refusal(Refusal::UserEmpty),
        AccessError::InvalidToken => etcd(Unauthenticated, ETCD_INVALID_TOKEN),
        AccessError::UnknownCommonName(_) | AccessError::Denied(..) => {
            tracing::debug!(target: LOG_TARGET, %error, "call refused");
            etcd(PermissionDenied, PERMISSION_DENIED)
        }
        AccessError::NotEnabled => etcd(FailedPrecondition, "authentication is not enabled"),
        AccessError::WrongPassword => {
            etcd(InvalidArgument, &format!("{ETCD_WRONG_PASSWORD}, invalid user ID or password"))
        }
        AccessError::TooManyLogins => error::too_many_requests(),
        AccessError::Refused(refusal) => of_refusal(refusal),
        AccessError::Failed(failure) => error::of_failure(&failure),
        AccessError::UnknownPolicy | AccessError::Unreadable | AccessError::Stranger => error.into(),
    }
}

/// The end of an open stream. If a login may help, it is UNAVAILABLE: clients give up after other codes, but
/// after this one they log in and resume. A waiting unary call is repeated after [`of_access`] instead.
pub(crate) fn of_stream(error: AccessError) -> Status {
    match error {
        AccessError::NoCredentials | AccessError::InvalidToken | AccessError::UnknownCommonName(_) => {
            login_needed()
        }
        error => of_access(error),
    }
}

pub(crate) fn login_needed() -> Status {
    etcd(Code::Unavailable, "access control has changed: log in again and resume the stream")
}

fn of_refusal(refusal: Refusal) -> Status {
    let (code, text) = match refusal {
        Refusal::UserEmpty => (InvalidArgument, ETCD_USER_EMPTY),
        Refusal::UserExists => (FailedPrecondition, "user name already exists"),
        Refusal::UserNotFound => (FailedPrecondition, "user name not found"),
        Refusal::RoleEmpty => (InvalidArgument, "role name is empty"),
        Refusal::RoleExists => (FailedPrecondition, "role name already exists"),
        Refusal::RoleNotFound => (FailedPrecondition, "role name not found"),
        Refusal::RoleNotGranted => (FailedPrecondition, "role is not granted to the user"),
        Refusal::PermissionNotGranted => (FailedPrecondition, "permission is not granted to the role"),
        Refusal::NoRootUser => (FailedPrecondition, "root user does not exist"),
        Refusal::NoRootRole => (FailedPrecondition, "root user does not have root role"),
        Refusal::RootIsProtected => (InvalidArgument, "invalid auth management"),
        // etcd has none of the following.
        Refusal::EmptyRange => (InvalidArgument, "the range of the permission contains no key"),
        Refusal::NoRootLogin => (
            FailedPrecondition,
            "root could not log in: set its password, or use a client certificate with the common name root \
             at a node with --client-cert-auth",
        ),
        Refusal::NameOfOperator => (
            FailedPrecondition,
            "an operator of the cluster and a user of a keyspace cannot share a name: choose another one",
        ),
        Refusal::EnableAborted => (FailedPrecondition, "another call has disabled access control meanwhile"),
        Refusal::Limit { unit, max } => return etcd(InvalidArgument, &format!("more than {max} {unit}")),
    };
    etcd(code, text)
}
