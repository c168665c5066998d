//! Metrics, health probes and the status page, for both versions of HTTP.
//!
//! | module | content |
//! |---|---|
//! | [`request`], `response` | the messages, without IO |
//! | `routes` | the paths |
//! | `probes`, `probe_counters` | `/health`, `/livez`, `/readyz`; their metrics |
//! | `page`, `login` | the status page and its data; its access control |
//! | `placement` | holders and moves, for that page and the metrics |
//!
//! Invariant: no request changes anything here, and no body is read.

mod login;
mod page;
mod placement;
pub(crate) mod probe_counters;
mod probes;
pub mod request;
pub(crate) mod response;
pub(crate) mod routes;
