//! The listeners and the addresses of each kind of node: with `--peers`, with `--join`, and with etcd's
//! settings.

use distribkv_cluster::config::Node;
use distribkv_cluster::members::{address_of, is_unspecified};
use distribkv_edge::members::Member;
use distribkv_edge::scope::port::{Port, Role};

use super::sources::Sources;
use crate::host::start::exposure;
use crate::host::start::setup::{self, Advertised, Founders, Listed, Origin, Setup, peer_url};
use crate::host::start::url::{Place, Url, texts};

const TOKEN_DEFAULT: &str = "etcd-cluster";
const CLIENT_URL_DEFAULT: &str = "http://localhost:2379";

/// The settings that a node with `--peers` cannot have.
const FOUNDING: &str = "name initial-cluster initial-cluster-state initial-cluster-token \
                        initial-advertise-peer-urls listen-peer-urls";

impl Sources {
    /// Flags with URLs add listeners to the port of this node.
    pub(super) fn set_up_with_peers(&self, setup: &mut Setup) -> Result<(), String> {
        if let Some(given) = FOUNDING.split(' ').find_map(|name| self.get(name)) {
            return Err(format!("{given} is for a node without --peers, --id and --listen: use one kind"));
        }
        let id = setup.settings.node.id as usize;
        setup.contacts = setup.settings.cluster.peers.clone();
        setup.members = vec![None; setup.contacts.len()];
        setup.own.address = setup.contacts.remove(id - 1);
        self.add_listeners(setup)?;
        if let Some(client_urls) = setup.own.client_urls.clone() {
            let peer_urls = vec![peer_url(&setup.own.address, &setup.settings)];
            setup.members[id - 1] = Some(Member { name: format!("node-{id}"), peer_urls, client_urls });
        }
        Ok(())
    }

    /// The cluster of a node with `--join` is not known yet, so the settings name only itself.
    pub(super) fn set_up_joiner(&self, setup: &mut Setup) -> Result<(), String> {
        let given = self.parsed("initial-advertise-peer-urls", |urls| {
            let first = urls.to_str().and_then(|urls| address_of(urls.split(',').next()?.trim()));
            first.ok_or_else(|| format!("{urls:?} is neither a URL nor HOST:PORT"))
        })?;
        let listen = setup.settings.node.listen.clone().filter(|listen| !is_unspecified(listen));
        let missing = "--join needs --initial-advertise-peer-urls: the address that was added";
        setup.has_member_dir = self.get("listen-peer-urls").is_some();
        self.set_up_alone(setup, self.text("name"), given.or(listen).ok_or(missing)?)
    }

    /// The plan takes the cluster of a node with etcd's settings from its founders or from its directory.
    pub(super) fn set_up_member(&self, setup: &mut Setup) -> Result<(), String> {
        setup.founders = Some(Founders {
            token: self.text("initial-cluster-token").unwrap_or(TOKEN_DEFAULT.into()),
            listed: self.parsed("initial-cluster", |list| parse_founders(&list.to_string_lossy()))?,
            advertised: self.urls("initial-advertise-peer-urls", None)?,
        });
        setup.origin = match self.text("initial-cluster-state").as_deref() {
            None | Some("new") => Origin::InitialCluster,
            Some("existing") => Origin::Existing,
            Some(it) => return Err(format!("--initial-cluster-state: {it:?} is neither new nor existing")),
        };
        setup.has_member_dir = true;
        let name = self.text("name").unwrap_or(setup::NAME_DEFAULT.into());
        self.set_up_alone(setup, Some(name), setup::PEER_ADDRESS_DEFAULT.into())
    }

    /// The names in `--initial-cluster`, in the order in which they first appear.
    #[must_use]
    pub fn founder_names(&self) -> Vec<String> {
        let (list, mut names) = (self.text("initial-cluster").unwrap_or_default(), Vec::new());
        for name in list.split(',').filter_map(|item| Some(item.split_once('=')?.0.trim().to_owned())) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Makes the node a cluster of its own, as a placeholder.
    fn set_up_alone(&self, setup: &mut Setup, name: Option<String>, address: String) -> Result<(), String> {
        (setup.settings.cluster.peers, setup.settings.node.id) = (vec![address.clone()], 1);
        setup.own = Advertised { name, address, client_urls: None };
        self.add_listeners(setup)
    }

    /// Sets the listeners and the client URLs. Only with etcd's layout do peers have their own ports.
    fn add_listeners(&self, setup: &mut Setup) -> Result<(), String> {
        let mut listened = None;
        if setup.has_member_dir {
            setup.listeners = self.listeners(
                &setup.settings.node,
                Some(CLIENT_URL_DEFAULT),
                Some(setup::PEER_URL_DEFAULT),
            )?;
            let first = setup.listeners.iter().find_map(|(place, _)| place.address());
            setup.settings.node.listen = first.filter(|it| !it.ends_with(":0")).map(Into::into);
            listened = self.urls("listen-client-urls", Some(CLIENT_URL_DEFAULT))?;
        } else {
            let port = exposure::port(&setup.settings.node, Role::All, false);
            setup.listeners = vec![(Place::Tcp(setup.settings.listen().into()), port)];
            setup.listeners.extend(self.listeners(&setup.settings.node, None, None)?);
        }
        setup.own.client_urls = self.urls("advertise-client-urls", None)?.or(listened).as_deref().map(texts);
        Ok(())
    }

    /// The listeners of all lists, with these defaults. URLs of one list with the same address share one.
    fn listeners(
        &self,
        node: &Node,
        clients: Option<&str>,
        peers: Option<&str>,
    ) -> Result<Vec<(Place, Port)>, String> {
        let mut listeners = Vec::<(Place, Port)>::new();
        for (name, role, default) in [
            ("listen-client-urls", Role::Clients, clients),
            ("listen-client-http-urls", Role::Http, None),
            ("listen-metrics-urls", Role::Metrics, None),
            ("listen-peer-urls", Role::Peers, peers),
        ] {
            let urls = self.urls(name, default)?.unwrap_or_default();
            for url in &urls {
                let is_plain = urls.iter().any(|other| other.place == url.place && !other.is_tls);
                if !listeners.iter().any(|(place, port)| *place == url.place && port.role == role) {
                    listeners.push((url.place.clone(), exposure::port(node, role, is_plain)));
                }
            }
        }
        Ok(listeners)
    }

    fn urls(&self, name: &str, default: Option<&str>) -> Result<Option<Vec<Url>>, String> {
        match self.parsed(name, |list| Url::parse_list(&list.to_string_lossy()))? {
            None => default.map(Url::parse_list).transpose(),
            given => Ok(given),
        }
    }
}

fn parse_founders(list: &str) -> Result<Listed, String> {
    let mut founders = Listed::new();
    for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').ok_or_else(|| format!("{item:?} is not NAME=URL"))?;
        founders.entry(name.trim().to_owned()).or_default().push(Url::parse(url)?);
    }
    Ok(founders)
}
