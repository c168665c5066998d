//! Derives the nodes and the listeners from etcd's names and URLs.
//!
//! The founders are sorted by name, which gives their ids. The first peer URL of each is its address.
//!
//! Invariants:
//! - Once a data directory belongs to a cluster, it decides the addresses and the id. kubeadm lists only the
//!   node itself in `--initial-cluster` when it writes a manifest again.
//! - The state `existing` never founds a cluster: the node joins through the other members in the list.

use std::collections::BTreeMap;

use distribkv::host::cluster_file;
use distribkv::host::server::Advertised;
use distribkv_base::input::address::are_same;
use distribkv_edge::connection::port::{Port, Role};
use distribkv_edge::members::Member;
use distribkv_shard::config::{CLUSTER_NODES_MAX, Node, Settings};
use distribkv_shard::members::{address_of, is_unspecified};

use super::EtcdSettings;
use super::url::{Place, Url};
use crate::data_dir::is_unused;

pub(super) const NAME_DEFAULT: &str = "default";
const TOKEN_DEFAULT: &str = "etcd-cluster";
const CLIENT_URL_DEFAULT: &str = "http://localhost:2379";
pub const PEER_ADDRESS_DEFAULT: &str = "localhost:2380";
const PEER_URL_DEFAULT: &str = "http://localhost:2380";
const NEEDS_TCP: &str = "--initial-cluster: every member needs a URL with http or https";

/// The settings that a node with `--peers` cannot have.
const FOUNDING: [&str; 6] = [
    "name",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "initial-advertise-peer-urls",
    "listen-peer-urls",
];

/// The listeners of a node, and the names and URLs of all nodes as far as they are known.
#[derive(Debug)]
pub struct Topology {
    pub listeners: Vec<(Place, Port)>,
    /// In the order of the ids.
    pub members: Vec<Option<Member>>,
    pub own: Advertised,
    /// The addresses of other nodes that the settings name.
    pub contacts: Vec<String>,
    pub origin: Origin,
}

/// Where a node with an empty data directory gets its cluster from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It founds the cluster of `--peers`.
    Peers,
    /// It founds the cluster of `--initial-cluster`.
    InitialCluster,
    /// It joins through the others in `--initial-cluster`.
    Existing,
    /// It joins through `--join`.
    Join,
}

impl Origin {
    /// Whether a node with an empty directory joins a cluster.
    pub fn joins(self) -> bool {
        matches!(self, Self::Existing | Self::Join)
    }
}

impl EtcdSettings {
    /// The data directory of a member whose settings name none. A node with `--join` needs a name for it.
    pub fn default_dir(&self, is_joiner: bool) -> Result<std::path::PathBuf, String> {
        let name = self.text("name").or_else(|| (!is_joiner).then(|| NAME_DEFAULT.into()));
        Ok(format!("{}.etcd", name.ok_or("--join needs --name or --data-dir")?).into())
    }

    /// The topology of a node with `--peers`. Flags with URLs add listeners to its port.
    pub fn topology_with_peers(&self, settings: &Settings) -> Result<Topology, String> {
        if let Some(given) = FOUNDING.into_iter().find_map(|name| self.get(name)) {
            return Err(format!(
                "{} is for a node without --peers, --id and --listen: use one kind",
                given.source
            ));
        }
        let mut listeners = vec![(Place::Tcp(settings.listen().to_owned()), Port::default())];
        listeners.extend(self.client_listeners(None)?);
        let (mut members, id) = (vec![None; settings.cluster.peers.len()], settings.node.id as usize);
        members[id - 1] = self.urls("advertise-client-urls")?.map(|urls| Member {
            name: format!("node-{id}"),
            peer_urls: vec![peer_url(&settings.cluster.peers[id - 1], &settings.node)],
            client_urls: texts(&urls),
        });
        let mut contacts = settings.cluster.peers.clone();
        let client_urls = members[id - 1].clone().map(|own| own.client_urls);
        let own = Advertised { name: None, address: contacts.remove(id - 1), client_urls };
        Ok(Topology { listeners, members, own, contacts, origin: Origin::Peers })
    }

    /// The topology of a node with `--join`. Its cluster is not known yet, so the settings name only itself.
    pub fn topology_of_joiner(&self, settings: &mut Settings) -> Result<Topology, String> {
        let (name, given) = (self.text("name"), self.text("initial-advertise-peer-urls"));
        let first = |urls: &String| {
            address_of(urls.split(',').next().unwrap_or_default().trim()).ok_or_else(|| {
                format!("--initial-advertise-peer-urls: {urls:?} is neither a URL nor HOST:PORT")
            })
        };
        let listen = settings.node.listen.clone().filter(|listen| !is_unspecified(listen));
        let address = given.as_ref().map(first).transpose()?.or(listen);
        let address =
            address.ok_or("--join needs --initial-advertise-peer-urls: the address that was added")?;
        (settings.cluster.peers, settings.node.id) = (vec![address.clone()], 1);
        let mut client_urls = self.urls("advertise-client-urls")?;
        let listeners = if self.get("listen-peer-urls").is_some() {
            client_urls.get_or_insert(self.urls_or("listen-client-urls", CLIENT_URL_DEFAULT)?);
            self.separate_listeners(settings)?
        } else {
            let shared = (Place::Tcp(settings.listen().to_owned()), Port::default());
            [vec![shared], self.client_listeners(None)?].concat()
        };
        let own = Advertised { name, address, client_urls: client_urls.as_deref().map(texts) };
        Ok(Topology { listeners, members: Vec::new(), own, contacts: Vec::new(), origin: Origin::Join })
    }

    /// The listeners for clients, and those for peers.
    fn separate_listeners(&self, settings: &mut Settings) -> Result<Vec<(Place, Port)>, String> {
        let mut listeners = self.client_listeners(Some(CLIENT_URL_DEFAULT))?;
        for url in self.urls_or("listen-peer-urls", PEER_URL_DEFAULT)? {
            add_listener(&mut listeners, url, Role::Peers);
        }
        let first_address =
            |(place, _): &(Place, Port)| if let Place::Tcp(it) = place { Some(it.clone()) } else { None };
        settings.node.listen = listeners.iter().find_map(first_address).filter(|it| !it.ends_with(":0"));
        Ok(listeners)
    }

    /// Sets the cluster, the id and the address of a node with etcd's settings.
    pub fn topology_of_member(&self, settings: &mut Settings) -> Result<Topology, String> {
        let name = self.text("name").unwrap_or(NAME_DEFAULT.into());
        let mut founders = self.founders(&name)?;
        if cluster_file::founded(&settings.data_dir()).is_some() {
            // `--initial-cluster` may be outdated, and the default URL is not a new address.
            if let Some(urls) = self.urls("initial-advertise-peer-urls")? {
                let is_spelling =
                    |listed: &Vec<Url>| urls.iter().filter_map(Url::address).all(|it| is_listed(listed, it));
                if !founders.get(&name).is_some_and(is_spelling) {
                    founders.insert(name.clone(), urls);
                }
            } else if self.get("initial-cluster").is_none() {
                founders.clear();
            }
        }
        self.set_cluster(&name, &founders, settings)?;
        let listeners = self.separate_listeners(settings)?;
        let member = |(id, address): (u32, &String)| {
            let founder = founders.iter().find(|(_, urls)| has_address(urls, address));
            Member {
                name: founder.map_or_else(|| format!("node-{id}"), |(name, _)| name.clone()),
                peer_urls: founder
                    .map_or_else(|| vec![peer_url(address, &settings.node)], |(_, urls)| texts(urls)),
                client_urls: Vec::new(),
            }
        };
        let mut members: Vec<_> = (1..).zip(&settings.cluster.peers).map(member).collect();
        let listened = self.urls_or("listen-client-urls", CLIENT_URL_DEFAULT)?;
        let own = &mut members[settings.node.id as usize - 1];
        (own.name, own.client_urls) = (name, texts(&self.urls("advertise-client-urls")?.unwrap_or(listened)));
        // It differs from that in the data directory if the node was moved while it was stopped.
        let given = founders.get(&own.name).and_then(|urls| first_address(urls));
        let address = given
            .filter(|it| it != PEER_ADDRESS_DEFAULT && self.get("initial-advertise-peer-urls").is_some());
        let address =
            address.unwrap_or_else(|| settings.cluster.peers[settings.node.id as usize - 1].clone());
        let own =
            Advertised { name: Some(own.name.clone()), address, client_urls: Some(own.client_urls.clone()) };
        let others = founders.iter().filter(|(name, _)| Some(*name) != own.name.as_ref());
        let contacts =
            others.flat_map(|(_, urls)| urls).filter_map(Url::address).map(str::to_owned).collect();
        let origin = if self.is_existing()? { Origin::Existing } else { Origin::InitialCluster };
        Ok(Topology { listeners, members: members.into_iter().map(Some).collect(), own, contacts, origin })
    }

    /// The peer URLs of each founder.
    fn founders(&self, name: &str) -> Result<BTreeMap<String, Vec<Url>>, String> {
        let Some(given) = self.get("initial-cluster") else {
            return Ok(
                [(name.to_owned(), self.urls_or("initial-advertise-peer-urls", PEER_URL_DEFAULT)?)].into()
            );
        };
        let mut founders = BTreeMap::<_, Vec<_>>::new();
        for item in given.value.to_string_lossy().split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let pair = item.split_once('=').ok_or_else(|| format!("{item:?} is not NAME=URL"));
            let parsed = pair.and_then(|(name, url)| Ok((name.trim().to_owned(), Url::parse(url)?)));
            let (name, url) = parsed.map_err(|reason| format!("{}: {reason}", given.source))?;
            founders.entry(name).or_default().push(url);
        }
        Ok(founders)
    }

    /// Sets the cluster and the id. If the catalog of members decides them later, the cluster is this node.
    fn set_cluster(
        &self,
        name: &str,
        founders: &BTreeMap<String, Vec<Url>>,
        settings: &mut Settings,
    ) -> Result<(), String> {
        let dir = settings.data_dir();
        let has_catalog = !matches!(cluster_file::stored_members(&dir), Ok(None));
        // The settings are read again after a replacement.
        let is_replaced = crate::replacement::is_due(&dir, self.forces_new_cluster()?);
        if has_catalog || is_replaced || (self.is_existing()? && founders.len() > CLUSTER_NODES_MAX) {
            let advertised = self.urls_or("initial-advertise-peer-urls", PEER_URL_DEFAULT)?;
            let listed = founders.get(name).filter(|_| self.get("initial-advertise-peer-urls").is_none());
            let address = first_address(listed.unwrap_or(&advertised)).ok_or(NEEDS_TCP)?;
            (settings.cluster.peers, settings.node.id) = (vec![address], 1);
            return Ok(());
        }
        if let Some((cluster, id)) = cluster_file::founded(&dir) {
            // A node that joins discards the files of a refused start.
            let is_binding = !(self.is_existing()? && is_unused(&dir));
            let owner = &cluster.peers[id.0 as usize - 1];
            let is_of_other = |urls: &&Vec<Url>| {
                let is_owner_listed = founders.values().any(|urls| has_address(urls, owner));
                !has_address(urls, owner)
                    && (is_owner_listed || cluster.peers.iter().any(|it| has_address(urls, it)))
            };
            if is_binding && let Some(urls) = founders.get(name).filter(is_of_other) {
                let (dir, address) = (dir.display(), first_address(urls).unwrap_or_default());
                return Err(format!(
                    "--name {name} is the member at {address}, but {dir} belongs to that at {owner}"
                ));
            }
            (settings.cluster.name, settings.cluster.peers, settings.node.id) =
                (cluster.name, cluster.peers, id.0);
            return Ok(());
        }
        let known =
            || founders.keys().cloned().reduce(|all, name| all + ", " + &name).unwrap_or("no member".into());
        let id = (1..).zip(founders.keys()).find(|(_, founder)| *founder == name).map(|(id, _)| id);
        settings.node.id =
            id.ok_or_else(|| format!("--name {name} is not in --initial-cluster, which has {}", known()))?;
        let advertised = self.urls("initial-advertise-peer-urls")?.unwrap_or_default();
        let addresses = advertised.iter().filter_map(Url::address);
        if let Some(address) = addresses.into_iter().find(|address| !is_listed(&founders[name], address)) {
            return Err(format!(
                "--initial-cluster lacks {address} of --initial-advertise-peer-urls for {name}"
            ));
        }
        let peers = founders.values().map(|urls| first_address(urls)).collect::<Option<_>>();
        settings.cluster.peers = peers.ok_or(NEEDS_TCP)?;
        settings.cluster.name = self.text("initial-cluster-token").unwrap_or(TOKEN_DEFAULT.into());
        Ok(())
    }

    fn is_existing(&self) -> Result<bool, String> {
        match self.text("initial-cluster-state").as_deref() {
            None | Some("new") => Ok(false),
            Some("existing") => Ok(true),
            Some(other) => Err(format!("--initial-cluster-state: {other:?} is neither new nor existing")),
        }
    }

    fn client_listeners(&self, default: Option<&str>) -> Result<Vec<(Place, Port)>, String> {
        let lists = [
            ("listen-client-urls", Role::Clients, default),
            ("listen-client-http-urls", Role::Http, None),
            ("listen-metrics-urls", Role::Metrics, None),
        ];
        let mut listeners = Vec::new();
        for (name, role, default) in lists {
            let urls = self.urls(name)?.map(Ok).or(default.map(Url::parse_list)).transpose()?;
            urls.into_iter().flatten().for_each(|url| add_listener(&mut listeners, url, role));
        }
        Ok(listeners)
    }

    fn urls(&self, name: &str) -> Result<Option<Vec<Url>>, String> {
        let Some(given) = self.get(name) else { return Ok(None) };
        Url::parse_list(&given.value.to_string_lossy())
            .map(Some)
            .map_err(|reason| format!("{}: {reason}", given.source))
    }

    fn urls_or(&self, name: &str, default: &str) -> Result<Vec<Url>, String> {
        self.urls(name)?.map_or_else(|| Url::parse_list(default), Ok)
    }
}

/// URLs of one list with the same address share a listener.
fn add_listener(listeners: &mut Vec<(Place, Port)>, url: Url, role: Role) {
    let allows_plain_text = !url.is_tls && role != Role::Peers;
    match listeners.iter_mut().find(|(place, port)| *place == url.place && port.role == role) {
        Some((_, port)) => port.allows_plain_text |= allows_plain_text,
        None => listeners.push((url.place, Port { role, allows_plain_text })),
    }
}

/// No node can connect to port 0, so it suits only a single member. That needs some address.
fn first_address(urls: &[Url]) -> Option<String> {
    urls.iter()
        .find_map(Url::address)
        .map(|it| if it.ends_with(":0") { PEER_ADDRESS_DEFAULT } else { it }.into())
}

fn has_address(urls: &[Url], address: &str) -> bool {
    urls.iter().filter_map(Url::address).any(|own| are_same(own, address))
}

/// etcd compares the two after it has resolved their names. Without a resolver, a name matches any address.
fn is_listed(urls: &[Url], address: &str) -> bool {
    let is_literal = |address: &str| address.parse::<std::net::SocketAddr>().is_ok();
    has_address(urls, address)
        || urls.iter().filter_map(Url::address).any(|own| !is_literal(own) || !is_literal(address))
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.text.clone()).collect()
}

fn peer_url(address: &str, node: &Node) -> String {
    format!("{}://{address}", if node.peer_cert_file.is_some() { "https" } else { "http" })
}
