//! The beginnings of the sentences from which a Clerk derives the kind of a refusal. Released Clerks and
//! clients of etcd match them, so they never change.
//!
//! The edge compiles this file through a symbolic link, because `distribkv` exports every public item of the
//! client.

pub(crate) const PERMISSION_DENIED: &str = "permission denied";
pub(crate) const WHOLE_CLUSTER: &str = "this call concerns the whole cluster";
pub(crate) const ACCESS_CONTROL_ON: &str = "access control is on";
pub(crate) const INVALID_TOKEN: &str = "the token is invalid";
pub(crate) const WRONG_PASSWORD: &str = "wrong user name or password";
pub(crate) const ETCD_WRONG_PASSWORD: &str = "authentication failed";
pub(crate) const ETCD_INVALID_TOKEN: &str = "invalid auth token";
pub(crate) const ETCD_USER_EMPTY: &str = "user name is empty";
pub(crate) const REQUEST_TOO_LARGE: &str = "request is too large";
pub(crate) const TOO_MANY_OPERATIONS: &str = "too many operations";
pub(crate) const NOT_AN_INTEGER: &str = "the value is not an integer";
