//! What the pages need from beyond their own core.

use std::sync::Arc;

use distribkv_env::metrics::Readings;
use distribkv_env::metrics::summary::NodeSummary;
use serde::Serialize;

/// A pending result. An error is a text for the operator.
pub type Gathering<'a, T> = std::pin::Pin<Box<dyn Future<Output = Result<T, String>> + 'a>>;

/// Gathers the state of the node and of the cluster, in a bounded time.
pub trait Source {
    /// The metrics of all cores, read after this call began. Fails if a core does not answer, because a
    /// partial sum would look like a reset of the counters.
    fn readings(&self) -> Gathering<'_, Arc<Readings>>;
    /// All nodes of the cluster, in order.
    fn nodes(&self) -> Gathering<'_, Vec<NodeView>>;
}

/// A node as this one sees it.
#[derive(Clone, Debug, Serialize)]
pub struct NodeView {
    pub id: u32,
    pub name: String,
    /// `voter`, `learner`, `unstarted`, `joining`, `promoting` or `leaving`.
    pub state: &'static str,
    /// Its host and port.
    pub address: String,
    /// Why there is no link to it.
    pub link_error: Option<String>,
    /// Its own report, if that arrived in time.
    pub summary: Option<NodeSummary>,
}
