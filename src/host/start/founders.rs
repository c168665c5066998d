//! Gives a node its cluster and its id: from etcd's names and URLs, or from its directory or its members.
//!
//! The founders are sorted by name, which gives their ids. The first peer URL of each is its address.
//!
//! Invariants:
//! - Once a data directory belongs to a cluster, it decides the addresses and the id. kubeadm lists only the
//!   node itself in `--initial-cluster` when it writes a manifest again.
//! - The state `existing` never founds a cluster: the node joins through the other members in the list.

use distribkv_base::ids::NodeId;
use distribkv_base::input::address::are_same;
use distribkv_cluster::config::{CLUSTER_NODES_MAX, Cluster, Settings};
use distribkv_cluster::members::Founding;
use distribkv_edge::members::Member;

use super::setup::{Founders, Listed, Origin, PEER_ADDRESS_DEFAULT, PEER_URL_DEFAULT, Setup, peer_url};
use super::url::{Url, is_name, texts};

const NEEDS_TCP: &str = "--initial-cluster: every member needs a URL with http or https";

/// What a directory knows about its cluster.
#[derive(Clone, Copy)]
pub(super) enum Known<'a> {
    /// It is empty, or has no record of its founders.
    Nothing,
    /// With `is_binding`, the settings must not describe another of its members.
    Founded { cluster: &'a Cluster, id: NodeId, is_binding: bool },
    /// A catalog or a restore decides later. Until then the cluster is this node.
    Later,
}

impl Founders {
    /// Sets the cluster, the id, the addresses and the members.
    pub(super) fn place(&self, setup: &mut Setup, known: Known<'_>) -> Result<(), String> {
        let name = setup.own.name.clone().expect("a member has a name");
        let listed = self.current(&name, known)?;
        let own_address = || first_address(listed.get(&name)?);
        let is_too_large = setup.origin == Origin::Existing && listed.len() > CLUSTER_NODES_MAX;
        let settings = &mut setup.settings;
        match known {
            _ if is_too_large || matches!(known, Known::Later) => {
                let urls = self.advertised.as_ref().or(listed.get(&name));
                let address = urls.map_or(Some(PEER_ADDRESS_DEFAULT.into()), |urls| first_address(urls));
                settings.cluster.peers = vec![address.ok_or(NEEDS_TCP)?];
            }
            Known::Founded { cluster, id, is_binding } => {
                let owner = &cluster.peers[id.0 as usize - 1];
                if is_binding && names_other_member(&listed, &name, cluster, owner) {
                    let (dir, address) = (settings.data_dir(), own_address().unwrap_or_default());
                    let asked = format!("--name {name} is the member at {address}");
                    return Err(format!("{asked}, but {} belongs to that at {owner}", dir.display()));
                }
                (settings.cluster.name, settings.cluster.peers) =
                    (cluster.name.clone(), cluster.peers.clone());
                settings.node.id = id.0;
            }
            Known::Nothing | Known::Later => self.found(&listed, &name, settings)?,
        }
        let (peers, own) = (&settings.cluster.peers, settings.node.id as usize - 1);
        // It differs from that in the data directory if the node was moved while it was stopped.
        let given = own_address().filter(|it| it != PEER_ADDRESS_DEFAULT && self.advertised.is_some());
        setup.own.address = given.unwrap_or_else(|| peers[own].clone());
        let member = |(at, address): (usize, &String)| {
            let founder = listed.iter().find(|(_, urls)| has_address(urls, address));
            let peer_urls =
                founder.map_or_else(|| vec![peer_url(address, settings)], |(_, urls)| texts(urls));
            let listed_name = founder.map_or_else(|| format!("node-{}", at + 1), |(name, _)| name.clone());
            let client_urls =
                if at == own { setup.own.client_urls.clone().unwrap_or_default() } else { Vec::new() };
            Some(Member { name: if at == own { name.clone() } else { listed_name }, peer_urls, client_urls })
        };
        setup.members = peers.iter().enumerate().map(member).collect();
        let others = listed.iter().filter(|(other, _)| **other != name).flat_map(|(_, urls)| urls);
        setup.contacts = others.filter_map(Url::address).map(str::to_owned).collect();
        Ok(())
    }

    /// The list of the settings. For an existing node it may be outdated, and the default URL is no new
    /// address.
    fn current(&self, name: &str, known: Known<'_>) -> Result<Listed, String> {
        let mut listed = self.listed.clone().unwrap_or_default();
        let is_new = matches!(known, Known::Nothing);
        match &self.advertised {
            _ if is_new && self.listed.is_some() => {}
            Some(urls) if listed.get(name).is_none_or(|own| unlisted(own, urls).is_some()) => {
                listed.insert(name.into(), urls.clone());
            }
            None if is_new => drop(listed.insert(name.into(), Url::parse_list(PEER_URL_DEFAULT)?)),
            Some(_) | None => {}
        }
        Ok(listed)
    }

    fn found(&self, listed: &Listed, name: &str, settings: &mut Settings) -> Result<(), String> {
        let Some(at) = listed.keys().position(|founder| founder == name) else {
            let known =
                listed.keys().cloned().reduce(|all, name| all + ", " + &name).unwrap_or("no member".into());
            return Err(format!("--name {name} is not in --initial-cluster, which has {known}"));
        };
        if let Some(address) = unlisted(&listed[name], self.advertised.as_deref().unwrap_or_default()) {
            return Err(format!(
                "--initial-cluster lacks {address} of --initial-advertise-peer-urls for {name}"
            ));
        }
        let peers = listed.values().map(|urls| first_address(urls)).collect::<Option<_>>();
        (settings.cluster.name, settings.cluster.peers) = (self.token.clone(), peers.ok_or(NEEDS_TCP)?);
        settings.node.id = at as u32 + 1;
        let flag = |it: &str| if it == "--peers" { "--initial-cluster" } else { "--initial-cluster-token" };
        settings.validate().map_err(|invalid| format!("{}: {}", flag(&invalid.setting), invalid.reason))
    }
}

impl Setup {
    /// Takes the cluster and the id of a catalog, and keeps what the earlier values implied.
    pub(super) fn adopt(&mut self, founding: Founding, id: NodeId) {
        let Self { settings, own, members, .. } = self;
        settings.node.listen = Some(settings.listen().into());
        let cluster = &mut settings.cluster;
        (cluster.name, cluster.peers, cluster.shards) = (founding.name, founding.peers, founding.shards);
        settings.node.id = id.0;
        if self.origin == Origin::Join || members.len() != cluster.peers.len() {
            let peer_urls = match &members[..] {
                [Some(only)] => only.peer_urls.clone(),
                _ => vec![own.address.clone()],
            };
            let member = |node: u32| {
                let name = own.name.clone().unwrap_or_else(|| format!("node-{id}"));
                let client_urls = own.client_urls.clone()?;
                (node == id.0).then(|| Member { name, peer_urls: peer_urls.clone(), client_urls })
            };
            *members = (1..).take(cluster.peers.len()).map(member).collect();
        }
    }
}

/// Whether the settings give `name` the address of another member than the owner of a directory.
fn names_other_member(listed: &Listed, name: &str, cluster: &Cluster, owner: &str) -> bool {
    let Some(urls) = listed.get(name).filter(|urls| !has_address(urls, owner)) else { return false };
    listed.values().any(|urls| has_address(urls, owner))
        || cluster.peers.iter().any(|it| has_address(urls, it))
}

/// No node can connect to port 0, so it suits only a single member. That needs some address.
fn first_address(urls: &[Url]) -> Option<String> {
    let first = urls.iter().find_map(Url::address)?;
    Some(if first.ends_with(":0") { PEER_ADDRESS_DEFAULT } else { first }.into())
}

fn has_address(urls: &[Url], address: &str) -> bool {
    urls.iter().filter_map(Url::address).any(|own| are_same(own, address))
}

/// An advertised address that `listed` lacks. etcd compares the two after it has resolved their names.
/// Without a resolver, a name matches any address.
fn unlisted<'a>(listed: &[Url], advertised: &'a [Url]) -> Option<&'a str> {
    let may_be_same = |one: &str, other: &str| are_same(one, other) || is_name(one) || is_name(other);
    let is_listed = |it: &&str| listed.iter().filter_map(Url::address).any(|own| may_be_same(own, it));
    advertised.iter().filter_map(Url::address).find(|address| !is_listed(address))
}
