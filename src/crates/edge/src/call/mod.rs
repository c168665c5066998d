//! The requests and the answers of one call, as a service gets them.

pub(crate) mod long_calls;
pub(crate) mod reply;
pub(crate) mod uploads;
