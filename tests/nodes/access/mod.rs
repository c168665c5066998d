//! Access control on real nodes: every method, logins, open streams, and failures of nodes.

mod failures;
mod leases;
mod logins;
pub mod methods;
mod sessions;
mod streams;
pub mod support;
