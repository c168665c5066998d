//! The parts of a replica that know its API.

pub(crate) mod caller;
pub(crate) mod etcd;
pub(crate) mod native;
pub(crate) mod streams;
