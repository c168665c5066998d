//! What the pages and the status calls need from beyond their own core.

use std::cell::OnceCell;
use std::sync::Arc;

use distribkv_env::metrics::summary::NodeSummary;
use distribkv_env::metrics::{Metric, Readings};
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

/// Asks the other cores and nodes, once it has a [`Source`].
#[derive(Default)]
pub(crate) struct Gatherer(OnceCell<Box<dyn Source>>);

impl Gatherer {
    pub(crate) fn connect(&self, source: impl Source + 'static) {
        assert!(self.0.set(Box::new(source)).is_ok(), "an edge has one source");
    }

    /// Asks the other nodes whether one of them knows that access control is off.
    pub(crate) async fn has_peer_without_access_control(&self) -> bool {
        let mut summaries = self.nodes().await.into_iter().filter_map(|node| node.summary);
        summaries.any(|summary| summary.totals.get(Metric::AccessControlOff.name()) == Some(&1))
    }

    /// All nodes, or none if they cannot be gathered.
    pub(crate) async fn nodes(&self) -> Vec<NodeView> {
        let Ok(source) = self.source() else { return Vec::new() };
        source.nodes().await.unwrap_or_default()
    }

    /// The value of a metric of the whole node.
    pub(crate) async fn total(&self, metric: Metric) -> Option<u64> {
        self.source().ok()?.readings().await.ok()?.total(metric)
    }

    pub(crate) fn source(&self) -> Result<&dyn Source, String> {
        self.0.get().map(AsRef::as_ref).ok_or_else(|| "this server is not a node".to_owned())
    }
}
