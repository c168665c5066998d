//! What a node runs with. The merge of the settings fills it, and the plan completes it.

use std::collections::BTreeMap;

use distribkv_cluster::config::Settings;
use distribkv_edge::members::Member;
use distribkv_edge::scope::port::Port;
use distribkv_log::LostDirectory;

use super::url::{Place, Url};

/// The address of a node without any settings.
pub(in crate::host) const ADDRESS_DEFAULT: &str = "localhost:10001";
/// The defaults of etcd.
pub(super) const NAME_DEFAULT: &str = "default";
pub(super) const PEER_ADDRESS_DEFAULT: &str = "localhost:2380";
pub(super) const PEER_URL_DEFAULT: &str = "http://localhost:2380";

/// `--initial-cluster`: the peer URLs of each name.
pub(super) type Listed = BTreeMap<String, Vec<Url>>;

/// The cluster in etcd's settings.
#[derive(Clone, Debug)]
pub struct Founders {
    pub(super) token: String,
    pub(super) listed: Option<Listed>,
    /// `--initial-advertise-peer-urls`.
    pub(super) advertised: Option<Vec<Url>>,
}

/// A node with its cluster, its listeners, and the names and URLs of all nodes as far as they are known.
/// Before its plan, a node without `--peers` has a placeholder as its cluster.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// In a plan, `data_dir` is the store.
    pub settings: Settings,
    pub origin: Origin,
    /// Set for a node with etcd's settings.
    pub founders: Option<Founders>,
    /// Whether a new store is the folder `member` of the data directory.
    pub has_member_dir: bool,
    /// `--force-new-cluster`.
    pub is_forced: bool,
    /// `--serve-alone`.
    pub serves_alone: bool,
    /// Whether the start turns access control on.
    pub has_root_password: bool,
    pub listeners: Vec<(Place, Port)>,
    /// In the order of the ids.
    pub members: Vec<Option<Member>>,
    pub own: Advertised,
    /// The addresses of other nodes that the settings name.
    pub contacts: Vec<String>,
    /// Set if the operator has declared the data directory lost.
    pub recovery: Option<LostDirectory>,
    /// To be logged at the start.
    pub warnings: Vec<String>,
}

/// How the settings of a node describe it to the other nodes and to clients.
#[derive(Clone, Debug, Default)]
pub struct Advertised {
    pub name: Option<String>,
    /// Its address for peers.
    pub address: String,
    /// `None`: it serves clients at that address.
    pub client_urls: Option<Vec<String>>,
}

/// Where a node with an empty data directory gets its cluster from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    /// It founds the cluster of `--peers`.
    #[default]
    Peers,
    /// It founds the cluster of `--initial-cluster`.
    InitialCluster,
    /// It joins through the others in `--initial-cluster`.
    Existing,
    /// It joins through `--join`.
    Join,
}

impl Origin {
    pub(super) fn joins(self) -> bool {
        matches!(self, Self::Existing | Self::Join)
    }
}

pub(super) fn peer_url(address: &str, settings: &Settings) -> String {
    format!("{}://{address}", if settings.node.peer_cert_file.is_some() { "https" } else { "http" })
}
