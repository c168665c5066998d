//! The way of a request through the gates to its service.

pub(crate) mod activity;
pub(crate) mod calls;
pub(crate) mod exchange;
pub(crate) mod requests;
pub(crate) mod stream;
pub mod gateway;
