//! Translates etcd's flags, variables and YAML file, so that a node starts in its place.
//!
//! | module | content |
//! |---|---|
//! | `table` | every setting and its meaning |
//! | `sources` | reads the command line, the environment and the file |
//! | `yaml`, `values` | the forms of values that only etcd accepts |
//! | `members`, `url` | nodes and listeners from names and URLs |
//! | `overrides` | refuses the flags that would hide the file's data or remove its protections |
//!
//! A flag overrides the file, and the file overrides a variable.
//!
//! Invariant: no setting is ignored silently. One that asks for a protection that the node lacks prevents the
//! start. The others without an effect are logged.

use distribkv_base::input::{path, text};
use distribkv_edge::connection::port::Role;
use distribkv_shard::config::Node;

use table::{Meaning, Scope};

mod members;
mod overrides;
mod sources;
mod table;
mod url;
mod values;
mod yaml;

pub use members::{Origin, PEER_ADDRESS_DEFAULT, Topology};
pub use sources::{Given, split_flags, variables};
pub use url::Place;

/// Lists of URLs, in which `https://` asks for TLS.
const CLIENT_URLS: [&str; 4] =
    ["listen-client-urls", "listen-client-http-urls", "advertise-client-urls", "listen-metrics-urls"];
const PEER_URLS: [&str; 3] = ["listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"];

/// The given settings of etcd.
#[derive(Debug)]
pub struct EtcdSettings {
    /// A later one overrides an earlier one.
    all: Vec<Given>,
    /// Whether the node has its cluster from `--peers`.
    has_peers: bool,
    /// The flags without a value, which count as unset.
    empty: Vec<Given>,
}

impl EtcdSettings {
    /// Combines variables and flags with the file that they name.
    pub fn read(variables: Vec<Given>, flags: Vec<Given>) -> Result<Self, String> {
        let (variable_count, mut all) = (variables.len(), [variables, flags].concat());
        // Templates write the settings that are not in use with an empty value. An empty list of members
        // stays, so that it founds no cluster.
        let is_unset = |it: &mut Given| it.value.is_empty() && it.source.name() != "--initial-cluster";
        let empty: Vec<_> = all.extract_if(.., is_unset).collect();
        if let Some(given) =
            empty.iter().find(|it| ["--name", "--initial-cluster-state"].contains(&it.source.name()))
        {
            return Err(format!("{} needs a value", given.source));
        }
        let mut settings = Self { all, has_peers: false, empty };
        if let Some(Given { value, source, .. }) = settings.get("config-file") {
            let read = path::expand(value.into()).and_then(|file| sources::file(&text::read(&file)?));
            let named = if source.name() == "--config-file" { String::new() } else { format!(" ({source})") };
            let file =
                read.map_err(|reason| format!("--config-file {}{named}: {reason}", value.display()))?;
            settings.all.splice(variable_count..variable_count, file);
        }
        Ok(settings)
    }

    /// Whether a flag or the file describes a member.
    pub fn names_member(&self) -> bool {
        self.all.iter().any(|given| {
            !given.is_variable() && matches!(given.meaning(), Meaning::Member | Meaning::ConfigFile)
        })
    }

    /// Whether the variables describe a member.
    pub fn has_member_variables(&self) -> bool {
        let is_data_dir = |given: &Given| given.row.is_some_and(|row| row.name == "data-dir");
        self.all.iter().any(|given| {
            matches!(given.meaning(), Meaning::Member | Meaning::ConfigFile) || is_data_dir(given)
        })
    }

    /// Drops the effect of the variables that are only for a node without `--peers`.
    pub fn set_has_peers(&mut self) -> Result<(), String> {
        self.has_peers = true;
        // Only etcd's URLs show whether an empty `--cert-file` is meant, or an unset variable of a script.
        if let Some(given) =
            self.empty.iter().find(|it| matches!(it.meaning(), Meaning::Own | Meaning::ConfigFile))
        {
            return Err(format!("{} is empty: it needs a value", given.source));
        }
        match self.get("config-file").filter(|given| given.is_variable()) {
            // The file may be that of an etcd beside this node, or it may turn on TLS.
            Some(Given { source, .. }) => Err(format!(
                "{source} is not followed by a node with --peers: remove it, or use --config-file"
            )),
            None => Ok(()),
        }
    }

    /// The settings that apply, from the weakest to the strongest.
    pub fn applying(&self) -> impl DoubleEndedIterator<Item = &Given> {
        self.all.iter().filter(|given| self.applies(given))
    }

    fn applies(&self, given: &Given) -> bool {
        let is_for_others = |scope| self.has_peers && given.is_variable() && scope == Scope::EtcdMembers;
        given.row.is_some_and(|row| row.meaning != Meaning::Ignored && !is_for_others(row.scope))
    }

    pub fn get(&self, name: &str) -> Option<&Given> {
        self.applying().rfind(|given| given.row.is_some_and(|row| row.name == name))
    }

    fn text(&self, name: &str) -> Option<String> {
        self.get(name).map(|given| given.value.to_string_lossy().into_owned())
    }

    /// The notices about the settings without an effect.
    pub fn notices(&self) -> Vec<String> {
        let notice = |(kind, are_variables)| {
            let ignored = self.all.iter().filter(|it| !self.applies(it) && it.is_variable() == are_variables);
            let names: Vec<_> = ignored.map(|given| given.source.name()).collect();
            (!names.is_empty()).then(|| format!("ignoring these {kind} of etcd: {}", names.join(", ")))
        };
        let empty: Vec<_> = self.empty.iter().map(|given| given.source.name()).collect();
        let empty = (!empty.is_empty()).then(|| format!("ignoring these empty flags: {}", empty.join(", ")));
        [("variables", true), ("settings", false)].into_iter().filter_map(notice).chain(empty).collect()
    }

    /// Checks that a node with these settings gives every protection that was asked for.
    pub fn check_protections(&self, node: &Node, topology: &Topology) -> Result<(), String> {
        self.check_overrides(node)?;
        for given in &self.all {
            let Some(row) = given.row else { continue };
            // A later value replaces it. In etcd, none replaces that of the file.
            if !given.is_of_file() && self.get(row.name).is_some_and(|newest| newest != given) {
                continue;
            }
            let value = given.value.to_string_lossy();
            let asks_for_tls = |names: &[&str]| {
                names.contains(&row.name) && (value.contains("https://") || value.contains("unixs://"))
            };
            let advice = match row.meaning {
                Meaning::Unsupported(harmless, advice)
                    if self.applies(given) && !value.is_empty() && !harmless.contains(&&*value) =>
                {
                    advice
                }
                _ if asks_for_tls(&["listen-metrics-urls"]) && node.cert_file.is_none() => {
                    "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url"
                }
                _ if asks_for_tls(&CLIENT_URLS) && node.cert_file.is_none() => {
                    "set --cert-file and --key-file"
                }
                _ if asks_for_tls(&PEER_URLS) && node.peer_cert_file.is_none() => {
                    "set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
                }
                _ => continue,
            };
            return Err(format!(
                "{} asks for a protection or a feature that this node would not give: {advice}. To start \
                 without it, remove the setting",
                given.source
            ));
        }
        let mut ports =
            topology.listeners.iter().map(|(_, port)| port).filter(|port| port.role != Role::Peers);
        if node.cert_file.is_some()
            && self.get("listen-client-urls").is_none()
            && ports.all(|it| it.allows_plain_text)
        {
            return Err(
                "--cert-file is set, but no listener uses it: set --listen-client-urls with https://".into(),
            );
        }
        Ok(())
    }
}
