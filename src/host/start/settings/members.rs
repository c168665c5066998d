//! The listeners and the addresses of each kind of node: with `--peers`, with `--join`, and with etcd's
//! settings.

use std::collections::BTreeMap;

use distribkv_edge::connection::port::{Port, Role};
use distribkv_edge::members::Member;
use distribkv_shard::config::Settings;
use distribkv_shard::members::{address_of, is_unspecified};

use super::sources::Sources;
use crate::host::start::setup::{
    Advertised, Config, Founders, NAME_DEFAULT, Origin, PEER_ADDRESS_DEFAULT, PEER_URL_DEFAULT, Setup,
    peer_url,
};
use crate::host::start::url::{Place, Url, texts};

const TOKEN_DEFAULT: &str = "etcd-cluster";
const CLIENT_URL_DEFAULT: &str = "http://localhost:2379";

/// The settings that a node with `--peers` cannot have.
const FOUNDING: &str = "name initial-cluster initial-cluster-state initial-cluster-token \
                        initial-advertise-peer-urls listen-peer-urls";

impl Sources {
    /// Flags with URLs add listeners to the port of this node.
    pub(super) fn node_with_peers(&self, settings: Settings) -> Result<Config, String> {
        if let Some(given) = FOUNDING.split(' ').find_map(|name| self.get(name)) {
            return Err(format!("{given} is for a node without --peers, --id and --listen: use one kind"));
        }
        let (mut contacts, id) = (settings.cluster.peers.clone(), settings.node.id as usize);
        let mut members = vec![None; contacts.len()];
        let address = contacts.remove(id - 1);
        let client_urls = self.urls("advertise-client-urls", None)?.as_deref().map(texts);
        members[id - 1] = client_urls.clone().map(|client_urls| Member {
            name: format!("node-{id}"),
            peer_urls: vec![peer_url(&address, &settings)],
            client_urls,
        });
        let (listeners, own) =
            (self.shared_listeners(&settings)?, Advertised { name: None, address, client_urls });
        let setup = Setup { settings, listeners, members, own, contacts, ..Setup::default() };
        Ok(Config { setup, ..Config::default() })
    }

    /// The cluster of a node with `--join` is not known yet, so the settings name only itself.
    pub(super) fn joiner(&self, mut settings: Settings) -> Result<Config, String> {
        let given = self.parsed("initial-advertise-peer-urls", |urls| {
            let first = urls.to_str().and_then(|urls| address_of(urls.split(',').next()?.trim()));
            first.ok_or_else(|| format!("{urls:?} is neither a URL nor HOST:PORT"))
        })?;
        let address = given.or(settings.node.listen.clone().filter(|listen| !is_unspecified(listen)));
        let address =
            address.ok_or("--join needs --initial-advertise-peer-urls: the address that was added")?;
        (settings.cluster.peers, settings.node.id) = (vec![address.clone()], 1);
        let has_member_dir = self.get("listen-peer-urls").is_some();
        let (listeners, client_urls) = if has_member_dir {
            (self.separate_listeners(&mut settings)?, self.client_urls()?)
        } else {
            (
                self.shared_listeners(&settings)?,
                self.urls("advertise-client-urls", None)?.as_deref().map(texts),
            )
        };
        let own = Advertised { name: self.text("name"), address, client_urls };
        let setup = Setup { settings, listeners, own, ..Setup::default() };
        Ok(Config { setup, has_member_dir, ..Config::default() })
    }

    /// The plan takes the cluster of a node with etcd's settings from its founders or from its directory.
    pub(super) fn member(&self, mut settings: Settings) -> Result<Config, String> {
        let founders = Founders {
            token: self.text("initial-cluster-token").unwrap_or(TOKEN_DEFAULT.into()),
            listed: self.parsed("initial-cluster", |list| parse_founders(&list.to_string_lossy()))?,
            advertised: self.urls("initial-advertise-peer-urls", None)?,
        };
        let origin = match self.text("initial-cluster-state").as_deref() {
            None | Some("new") => Origin::InitialCluster,
            Some("existing") => Origin::Existing,
            Some(other) => {
                return Err(format!("--initial-cluster-state: {other:?} is neither new nor existing"));
            }
        };
        let (name, address) =
            (self.text("name").or(Some(NAME_DEFAULT.into())), PEER_ADDRESS_DEFAULT.to_owned());
        (settings.cluster.peers, settings.node.id) = (vec![address.clone()], 1);
        let listeners = self.separate_listeners(&mut settings)?;
        let own = Advertised { name, address, client_urls: self.client_urls()? };
        let setup = Setup { settings, listeners, own, origin, ..Setup::default() };
        Ok(Config { setup, founders: Some(founders), has_member_dir: true, is_forced: false })
    }

    fn client_urls(&self) -> Result<Option<Vec<String>>, String> {
        let listened = self.urls("listen-client-urls", Some(CLIENT_URL_DEFAULT))?;
        Ok(self.urls("advertise-client-urls", None)?.or(listened).as_deref().map(texts))
    }

    /// One port for clients and peers, and further listeners for clients.
    fn shared_listeners(&self, settings: &Settings) -> Result<Vec<(Place, Port)>, String> {
        let shared = (Place::Tcp(settings.listen().to_owned()), Port::default());
        Ok([vec![shared], self.listeners(None, None)?].concat())
    }

    /// The listeners for clients, and those for peers.
    fn separate_listeners(&self, settings: &mut Settings) -> Result<Vec<(Place, Port)>, String> {
        let listeners = self.listeners(Some(CLIENT_URL_DEFAULT), Some(PEER_URL_DEFAULT))?;
        let first = listeners.iter().find_map(|(place, _)| place.address());
        settings.node.listen = first.filter(|it| !it.ends_with(":0")).map(Into::into);
        Ok(listeners)
    }

    /// The listeners of all lists, with these defaults. URLs of one list with the same address share one.
    fn listeners(&self, clients: Option<&str>, peers: Option<&str>) -> Result<Vec<(Place, Port)>, String> {
        let mut listeners = Vec::<(Place, Port)>::new();
        for (name, role, default) in [
            ("listen-client-urls", Role::Clients, clients),
            ("listen-client-http-urls", Role::Http, None),
            ("listen-metrics-urls", Role::Metrics, None),
            ("listen-peer-urls", Role::Peers, peers),
        ] {
            for url in self.urls(name, default)?.into_iter().flatten() {
                let allows_plain_text = !url.is_tls && role != Role::Peers;
                match listeners.iter_mut().find(|(place, port)| *place == url.place && port.role == role) {
                    Some((_, port)) => port.allows_plain_text |= allows_plain_text,
                    None => listeners.push((url.place, Port { role, allows_plain_text })),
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

/// The peer URLs of each name in `--initial-cluster`.
fn parse_founders(list: &str) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let mut founders = BTreeMap::<_, Vec<_>>::new();
    for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (name, url) = item.split_once('=').ok_or_else(|| format!("{item:?} is not NAME=URL"))?;
        founders.entry(name.trim().to_owned()).or_default().push(Url::parse(url)?);
    }
    Ok(founders)
}
