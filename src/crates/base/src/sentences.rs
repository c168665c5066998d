//! The beginnings of the sentences from which a Clerk derives the kind of a refusal. Released Clerks and
//! clients of etcd match them, so they never change.

pub const PERMISSION_DENIED: &str = "permission denied";
pub const WHOLE_CLUSTER: &str = "this call concerns the whole cluster";
pub const ACCESS_CONTROL_ON: &str = "access control is on";
pub const INVALID_TOKEN: &str = "the token is invalid";
pub const WRONG_PASSWORD: &str = "wrong user name or password";
pub const ETCD_WRONG_PASSWORD: &str = "authentication failed";
pub const ETCD_INVALID_TOKEN: &str = "invalid auth token";
pub const ETCD_USER_EMPTY: &str = "user name is empty";
pub const REQUEST_TOO_LARGE: &str = "request is too large";
pub const TOO_MANY_OPERATIONS: &str = "too many operations";
pub const NOT_AN_INTEGER: &str = "the value is not an integer";
