//! The members of the cluster, for both APIs. [`distribkv_cluster::members`] makes the decisions.
//!
//! | module | content |
//! |---|---|
//! | `catalog_store` | reads and changes the catalog in the system group |
//! | `client_ids` | the cluster ids in etcd's headers |
//! | `controller` | the task of each node that completes the changes |
//! | `mover` | its part that moves shards |
//! | `stop_check` | asks whether members may stop |
//! | `keyspace_admin` | creates, restores and deletes keyspaces |
//! | `archivers` | their last reports, for `kvctl status` and the status page |

mod catalog_store;
mod client_ids;
mod controller;
mod keyspace_admin;
mod log_archive;
mod mover;
mod stop_check;
pub(crate) mod archivers;

use std::sync::Arc;

use distribkv_cluster::members::{self, Catalog};
use distribkv_env::Instant;
use distribkv_shard::route::call::Consistency;

pub use crate::keyspace::published::{Member, Members};
pub use catalog_store::{CatalogStore, MemberError};
pub(crate) use catalog_store::{check_links, confirmation_key};
pub(crate) use client_ids::{base_id, client_id, wait_for_client_ids};
pub use controller::Controller;
pub use keyspace_admin::{AdminError, KeyspaceAdmin};
pub use log_archive::LogArchive;
pub use stop_check::{Risks, StopCheck};

use crate::keyspace::Store;

/// A catalog with the names and URLs that the founders have published, if it is not activated.
pub fn described(store: &impl Store, catalog: Arc<Catalog>) -> Arc<Catalog> {
    if catalog.is_activated() {
        return catalog;
    }
    let mut catalog = Arc::unwrap_or_clone(catalog);
    let published = store.members();
    let own = store.identity().node;
    for founder in &mut catalog.members {
        if let Some(Member { name, peer_urls, client_urls }) = published.get(founder.id, own) {
            (founder.name, founder.client_urls) = (name, Some(client_urls));
            if peer_urls.iter().any(|url| members::address_of(url).is_some()) {
                founder.peer_urls = peer_urls;
            }
        }
    }
    Arc::new(catalog)
}

/// Reads the published URLs again if those of a founder are missing: it may have started since the last poll.
/// If the read fails, the founder stays without them.
pub(crate) async fn read_missing_urls(store: &impl Store, deadline: Instant) {
    let catalog = store.catalog();
    let is_unpublished = |member: &members::Member| member.client_urls.as_ref().is_some_and(Vec::is_empty);
    if !catalog.is_activated()
        && described(store, catalog).listed().any(is_unpublished)
        && store.leader(store.identity().system_group()).is_serving
    {
        _ = store.members().refresh(store, Consistency::Linearizable, deadline).await;
    }
}

/// The peer URLs and the client URLs of a member. An address without a scheme gets the one that the client
/// uses, because clients replace their endpoints by these URLs.
pub(crate) fn urls_of(member: &members::Member, is_tls: bool) -> (Vec<String>, Vec<String>) {
    let scheme = if is_tls { "https" } else { "http" };
    let with_scheme =
        |url: &String| if url.contains("://") { url.clone() } else { format!("{scheme}://{url}") };
    let client_urls =
        member.client_urls.clone().unwrap_or_else(|| vec![with_scheme(&member.started_address())]);
    (member.peer_urls.iter().map(with_scheme).collect(), client_urls)
}
