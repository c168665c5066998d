//! Finds the keyspace of a new connection: by its port, else by its TLS server name, else by its preamble.
//!
//! The port comes first, because the URLs of one Kubernetes API server may differ only in it. A preamble that
//! contradicts one of the other two is refused.

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::keyspace::{DEFAULT_NAME, NAME_RULE, is_name};
use distribkv_env::Env;
use distribkv_shard::members::{Catalog, Member, address_of};
use futures_lite::future::or;

use crate::Edge;
use crate::store::Store;

/// How long an unknown name waits, because another node may have just created it.
const CATALOG_WAIT_MAX: Duration = Duration::from_millis(300);

/// How a client has reached its keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SelectedBy {
    Port,
    ServerName,
    /// By a preamble, or by default.
    Name,
    /// By default, because this TLS server name selected nothing.
    OtherServerName(Rc<str>),
}

/// What a connection says about its keyspace.
#[derive(Default)]
pub(crate) struct Selection {
    /// The id of the keyspace whose port it has used.
    pub(crate) of_port: Option<u64>,
    pub(crate) server_name: Option<String>,
    pub(crate) preamble: Option<String>,
}

fn selected_by_host<'a>(catalog: &Catalog, host: &'a str) -> Option<&'a str> {
    // A member that has joined since the domain was set may have its own name below it.
    let is_of_member = || catalog.listed().flat_map(Member::client_hosts).any(|own| own == host);
    catalog.keyspaces().selected_by(host).filter(|_| !is_of_member())
}

impl Selection {
    fn name<'a>(&'a self, catalog: &'a Catalog) -> Result<(&'a str, SelectedBy), String> {
        let all = catalog.keyspaces();
        let by_host = self.server_name.as_deref().and_then(|host| selected_by_host(catalog, host));
        let preamble = self.preamble.as_deref();
        let (name, selected_by) = match (self.of_port, by_host) {
            (Some(id), _) => {
                let keyspace = all.all().iter().find(|keyspace| keyspace.id == id);
                (&*keyspace.ok_or("the keyspace of this port was deleted")?.name, SelectedBy::Port)
            }
            (None, Some(name)) => (name, SelectedBy::ServerName),
            (None, None) => match (preamble, self.server_name.as_deref()) {
                (None, Some(host)) => (DEFAULT_NAME, SelectedBy::OtherServerName(host.into())),
                _ => (preamble.unwrap_or(DEFAULT_NAME), SelectedBy::Name),
            },
        };
        if !is_name(name) {
            Err(format!("invalid name of a keyspace: {NAME_RULE}"))
        } else if preamble.is_some_and(|wanted| wanted != name) {
            Err("this endpoint belongs to another keyspace".into())
        } else {
            Ok((name, selected_by))
        }
    }
}

impl<E: Env, S: Store> Edge<E, S> {
    /// The handle for a new connection, or the reason to refuse it.
    pub(crate) async fn selected(&self, selection: &Selection) -> Result<Self, String> {
        if let Selection { of_port: None, server_name: None, preamble: None } = selection {
            return Ok(self.clone());
        }
        let (store, until) = (self.store(), self.env().now() + CATALOG_WAIT_MAX);
        loop {
            let (seen, catalog) = (store.health_version(), store.catalog());
            let (name, selected_by) = selection.name(&catalog)?;
            if let Some(edge) = self.select(name) {
                return Ok(Self { selected_by, ..edge });
            }
            if self.env().now() >= until {
                return Err(match catalog.keyspaces().named(name) {
                    Some(keyspace) => format!("keyspace {name} is {}", keyspace.state_name()),
                    None => format!("there is no keyspace {name}"),
                });
            }
            or(
                async { _ = store.health_changed(seen).await },
                self.env().sleep(until.since(self.env().now())),
            )
            .await;
        }
    }

    /// Whether this connection got `etcd` only because the node did not know the domain yet.
    pub(crate) fn is_selection_outdated(&self) -> bool {
        matches!(&self.selected_by, SelectedBy::OtherServerName(host)
            if selected_by_host(&self.store().catalog(), host).is_some_and(|name| name != DEFAULT_NAME))
    }

    /// Turns the client URLs of a member into those that select this keyspace as this client has.
    pub(crate) fn selecting_urls(
        &self,
        catalog: &Catalog,
        member: &Member,
        urls: Vec<String>,
    ) -> Vec<String> {
        let Some(tenant) = self.tenant().filter(|_| self.selected_by != SelectedBy::Name) else {
            return urls;
        };
        let (all, name) = (catalog.keyspaces(), &tenant.name);
        let label = if is_name(&member.name) { member.name.clone() } else { format!("node-{}", member.id) };
        let selecting = |url: &String| {
            let (scheme, address) = (url.split_once("://")?.0, address_of(url)?);
            if self.selected_by == SelectedBy::Port {
                let port = all.named(name)?.settings.port?.checked_add(member.port_offset)?;
                return Some(format!("{scheme}://{}:{port}", address.rsplit_once(':')?.0));
            }
            let port = address.rsplit_once(':')?.1;
            (scheme == "https" && !all.domain.is_empty())
                .then(|| format!("https://{name}.{label}.{}:{port}", all.domain))
        };
        let mut urls: Vec<_> = urls.iter().filter_map(selecting).collect();
        urls.dedup();
        urls
    }
}
