//! Finds the keyspace of a new connection: by its port, else by its TLS server name, else by its preamble.
//!
//! The port comes first, because the URLs of one Kubernetes API server may differ only in it. A preamble that
//! contradicts one of the other two is refused.

use distribkv_base::keyspace::{DEFAULT_NAME, NAME_RULE, is_name};
use distribkv_cluster::members::{Catalog, Member, address_of};
use distribkv_env::Env;

use super::Scope;
use crate::keyspace::Store;
use crate::members::described;

/// How a client has reached its keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SelectedBy {
    Port,
    ServerName,
    /// By a preamble, or by default.
    Name,
}

/// How a change that the node has missed could affect a selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// It reaches no other keyspace in any catalog.
    None,
    /// The client has named its keyspace, or the node knows of no other. Without a quorum, it may read the
    /// node's copy.
    Slight,
    /// The client may mean another keyspace. It gets no keys before a quorum has confirmed the selection.
    Serious,
}

/// What a connection says about its keyspace.
#[derive(Clone, Default)]
pub(crate) struct Selection {
    /// The port of a keyspace that it has used, without the offset of the node.
    pub(crate) port: Option<u16>,
    pub(crate) server_name: Option<String>,
    pub(crate) preamble: Option<String>,
}

fn selected_by_host<'a>(catalog: &Catalog, host: &'a str) -> Option<&'a str> {
    let name = catalog.keyspaces().selected_by(host)?;
    // A member that has joined since the domain was set may have its own name below it.
    let is_of_member = catalog.listed().flat_map(Member::client_hosts).any(|own| own == host);
    if is_of_member { None } else { Some(name) }
}

impl Selection {
    pub(crate) fn name<'a>(&'a self, catalog: &'a Catalog) -> Result<(&'a str, SelectedBy), String> {
        let all = catalog.keyspaces();
        let by_host = self.server_name.as_deref().and_then(|host| selected_by_host(catalog, host));
        let preamble = self.preamble.as_deref();
        let (name, selected_by) = match (self.port, by_host) {
            (Some(port), _) => {
                let keyspace = all.all().iter().find(|keyspace| keyspace.settings.port == Some(port));
                (&*keyspace.ok_or("no keyspace has this port any more")?.name, SelectedBy::Port)
            }
            (None, Some(name)) => (name, SelectedBy::ServerName),
            (None, None) => (preamble.unwrap_or(DEFAULT_NAME), SelectedBy::Name),
        };
        if !is_name(name) {
            Err(format!("invalid name of a keyspace: {NAME_RULE}"))
        } else if preamble.is_some_and(|wanted| wanted != name) {
            Err("this endpoint belongs to another keyspace".into())
        } else {
            Ok((name, selected_by))
        }
    }

    /// The doubt about a selection that has resulted in this scope.
    pub(crate) fn doubt<E: Env, S: Store>(&self, scope: &Scope<E, S>) -> Doubt {
        match self {
            Self { port: Some(_), preamble: None, .. } => Doubt::Serious,
            _ if scope.tenant().is_some() => Doubt::Slight,
            Self { server_name: Some(host), preamble: None, .. } if may_select(scope, host) => {
                if scope.store().catalog().keyspaces().are_enabled() { Doubt::Serious } else { Doubt::Slight }
            }
            _ => Doubt::None,
        }
    }
}

/// Whether some domain would make a server name select a created keyspace.
fn may_select<E: Env, S: Store>(scope: &Scope<E, S>, host: &str) -> bool {
    let label = host.trim_end_matches('.').split_once('.').map(|(label, _)| label);
    if !label.is_some_and(|label| is_name(label) && label != DEFAULT_NAME) {
        return false;
    }
    let catalog = described(scope.store(), scope.store().catalog());
    let own = catalog.member(scope.store().identity().node);
    !own.into_iter().flat_map(Member::client_hosts).any(|it| it == host)
}

/// Whether the `:authority` of a request names another keyspace than that of its connection. Browsers and
/// some libraries use one HTTP/2 connection for all hosts in its certificate.
pub(crate) fn is_misdirected<E: Env, S: Store>(scope: &Scope<E, S>, authority: &str) -> bool {
    let selection = scope.binding.as_ref().map(|binding| &binding.selection);
    if selection.is_some_and(|it| it.port.is_some()) {
        return false;
    }
    let host = authority.split(':').next().unwrap_or_default().to_ascii_lowercase();
    let catalog = scope.store().catalog();
    let Some(name) = selected_by_host(&catalog, &host) else { return false };
    // A proxy that sends no server name may have its own host below the domain.
    let is_meant = selection.is_some() || catalog.keyspaces().named(name).is_some();
    is_meant && name != scope.binding.as_ref().map_or(DEFAULT_NAME, |it| it.selected.name.as_str())
}

/// Turns the client URLs of a member into those that select this keyspace as this client has.
pub(crate) fn selecting_urls<E: Env, S: Store>(
    scope: &Scope<E, S>,
    catalog: &Catalog,
    member: &Member,
    urls: Vec<String>,
) -> Vec<String> {
    let selected_by = scope.binding.as_ref().map_or(SelectedBy::Name, |binding| binding.selected.by);
    if selected_by == SelectedBy::Name {
        return urls;
    }
    let Some(tenant) = scope.tenant() else { return urls };
    let (all, name) = (catalog.keyspaces(), &tenant.name);
    let label = if is_name(&member.name) { member.name.clone() } else { format!("node-{}", member.id) };
    let selecting = |url: &String| {
        let (scheme, address) = (url.split_once("://")?.0, address_of(url)?);
        if selected_by == SelectedBy::Port {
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
