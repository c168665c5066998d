//! The failures of checks, logins and changes of the policy.

use std::fmt;

use distribkv_base::sentences::{ACCESS_CONTROL_ON, INVALID_TOKEN, PERMISSION_DENIED, WRONG_PASSWORD};
use distribkv_client::wire::v1::Reason;
use distribkv_shard::route::call::Failure;
use distribkv_state::auth::{Denied, Refusal, UnreadablePolicy};

use crate::grpc::{Code, Status};

const STRANGER: &str = "this port serves only a verified client certificate or a login, and access control \
    is off. Start the node with --trusted-ca-file for certificates, or with --root-password-file for logins. \
    With --insecure it serves everyone";

/// Why access was refused, or the policy was not read or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessError {
    /// This node does not know the policy.
    UnknownPolicy,
    /// The call has neither a token nor a certificate.
    NoCredentials,
    /// Access control is off, so a stranger cannot log in.
    Stranger,
    /// The token is malformed, expired or revoked.
    InvalidToken,
    /// The common name of the certificate is not a user.
    UnknownCommonName(String),
    /// This user lacks a permission.
    Denied(String, Denied),
    /// A login while access control is off.
    NotEnabled,
    /// A login with an unknown user or a wrong password.
    WrongPassword,
    /// Too many logins failed, or are waiting.
    TooManyLogins,
    /// The change is invalid.
    Refused(Refusal),
    /// The call to the system group failed.
    Failed(Failure),
    /// The stored policy cannot be decoded.
    Unreadable,
}

impl fmt::Display for AccessError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Status::from(self.clone()).error().message)
    }
}

/// The status for the native API. The etcd API has its own texts.
impl From<AccessError> for Status {
    fn from(error: AccessError) -> Self {
        let (code, text) = match error {
            AccessError::UnknownPolicy => {
                let text = "this node is recovering: it lacks the users and roles, and waits for the leader \
                            of the system group, or for all members if it turns access control on; see its \
                            log, or use another node";
                return Self::new(Code::Unavailable, Reason::Damaged, text);
            }
            AccessError::Failed(failure) => return Self::of_failure(&failure),
            AccessError::TooManyLogins => return Self::overloaded("too many logins; try again later"),
            AccessError::NoCredentials => (
                Code::Unauthenticated,
                format!("{ACCESS_CONTROL_ON}: log in as a user (--user), or use a client certificate"),
            ),
            AccessError::Stranger => (Code::PermissionDenied, format!("{PERMISSION_DENIED}: {STRANGER}")),
            AccessError::InvalidToken => {
                (Code::Unauthenticated, format!("{INVALID_TOKEN} or has expired: log in again"))
            }
            AccessError::WrongPassword => (Code::Unauthenticated, WRONG_PASSWORD.into()),
            AccessError::UnknownCommonName(name) => (
                Code::PermissionDenied,
                format!("{PERMISSION_DENIED}: the certificate's common name {name:?} is not a user"),
            ),
            AccessError::Denied(user, denied) => {
                (Code::PermissionDenied, format!("{PERMISSION_DENIED}: user {user:?} {denied}"))
            }
            AccessError::NotEnabled => (Code::FailedPrecondition, "access control is off".into()),
            AccessError::Refused(refusal) => (Code::FailedPrecondition, format!("refused: {refusal:?}")),
            AccessError::Unreadable => (Code::Unavailable, UnreadablePolicy.to_string()),
        };
        Self::new(code, Reason::Unspecified, text)
    }
}
