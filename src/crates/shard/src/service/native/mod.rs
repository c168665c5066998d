//! The service of the native API.

pub(crate) mod expiry;
