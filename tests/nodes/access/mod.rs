//! Access control on real nodes: every method, logins, open streams, and failures of nodes.

mod failures;
mod leases;
mod logins;
mod methods;
mod sessions;
mod streams;
mod support;
