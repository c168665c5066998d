//! The requests and the answers of one call, as a service gets them.
//!
//! | module | content |
//! |---|---|
//! | `messages`, `reply` | the requests; the answers, whose end also ends the timer and the audit entry |
//! | `uploads` | large etcd requests wait for memory, by flow control |
//! | `long_calls` | the memory of streams and waiting calls |

pub(crate) mod long_calls;
mod messages;
pub(crate) mod reply;
pub(crate) mod uploads;

pub(crate) use messages::Messages;
pub(crate) use reply::{Answers, Reply, UNREAD_ANSWERS};
