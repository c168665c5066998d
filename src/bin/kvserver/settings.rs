//! Merges the sources of a node's settings. A later one overrides an earlier one:
//!
//! ```text
//! default ─► --profile ─► etcd's variables ─► etcd's --config-file ─► --config ─► flags
//! ```

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Parser;
use distribkv::host::cluster_file;
use distribkv_base::input::{address, text};
use distribkv_env::os::cgroup;
use distribkv_shard::config::{FLAGS, Invalid, Settings, built_in_profile};

use crate::args::{NodeArgs, PROFILE_DEFAULT};
use crate::etcd_settings::{EtcdSettings, Given, Origin, Topology};
use crate::tls::TlsFlags;
use crate::{auto_tls, data_dir};

/// The address of a node without any settings.
const ADDRESS_DEFAULT: &str = "localhost:10001";

/// The valid settings of a node.
#[derive(Debug)]
pub struct NodeSettings {
    pub settings: Settings,
    pub topology: Topology,
    pub etcd: EtcdSettings,
    /// To be logged at the start.
    pub notices: Vec<String>,
}

/// A setting of etcd's variables or file, parsed as the flag that it stands for.
#[derive(Parser)]
struct Translated {
    #[command(flatten)]
    node: NodeArgs,
}

/// The files of the settings, each with its name.
struct Files {
    profile: (String, String),
    config: Option<(String, String)>,
}

impl NodeArgs {
    /// Like [`Self::resolve`], without the listeners.
    pub fn settings(&self) -> Result<Settings, String> {
        self.resolve().map(|resolved| resolved.settings)
    }

    /// Merges all sources, and validates the result.
    pub fn resolve(&self) -> Result<NodeSettings, String> {
        for peers in self.peers.iter().flatten() {
            address::parse_list(peers).map_err(|fault| format!("--peers {fault}"))?;
        }
        if let Some(listen) = &self.listen {
            address::parse(listen).map_err(|fault| format!("--listen {fault}"))?;
        }
        let files = self.files()?;
        let mut etcd = EtcdSettings::read(self.etcd.variables.clone(), self.etcd.flags.clone())?;
        let contacts = self.join.as_ref().map(|join| address::parse_endpoints(&[join])).transpose();
        let contacts = contacts.map_err(|fault| format!("--join {fault}"))?.map(|join| join.addresses);
        let own = files.merge(&[], &[self])?;
        let is_joiner = contacts.is_some() && (own.cluster.peers.is_empty() || own.node.id == 0);
        let is_member = is_joiner || self.is_etcd_member(&own, &etcd);
        if !is_member {
            etcd.set_has_peers()?;
        }
        if etcd.forces_new_cluster()? && (self.recover.is_some() || self.join.is_some()) {
            return Err("--force-new-cluster leaves the cluster: remove it, or --recover and --join".into());
        }
        let token_notice = etcd.translate_token()?;
        let translated =
            etcd.applying().filter_map(|given| Some(translate(given)?.map(|args| (given, args))));
        let translated = translated.collect::<Result<Vec<_>, _>>()?;
        let lower: Vec<&NodeArgs> = translated.iter().map(|(_, args)| args).collect();
        let mut settings = files.merge(&lower, &[self])?;
        let mut notices = etcd.notices();
        notices.extend(token_notice);
        for (given, args) in &translated {
            if files.merge(&lower, &[self, args])? != settings {
                notices.push(format!("ignoring the {}: a flag or a file sets another value", given.source));
            }
        }
        if let Some(nodes) = self.nodes_on_host.filter(|_| settings.node.memory_bytes == 0) {
            settings.node.memory_bytes = (cgroup::memory_bytes() / nodes).max(64 << 20);
        }
        if is_member {
            notices.extend(etcd.adjust(&mut settings.node));
            settings.node.data_dir =
                Some(settings.node.data_dir.map_or_else(|| etcd.default_dir(is_joiner), Ok)?);
        } else if settings.cluster.peers.is_empty() && self.config.is_none() {
            settings.cluster.peers = vec![ADDRESS_DEFAULT.into()];
            settings.node.id = settings.node.id.max(1);
        }
        place_files(&mut settings, is_member && (!is_joiner || etcd.get("listen-peer-urls").is_some()))?;
        let topology =
            if is_joiner { EtcdSettings::topology_of_joiner } else { EtcdSettings::topology_of_member };
        let of_member = is_member.then(|| topology(&etcd, &mut settings)).transpose()?;
        settings.validate().map_err(|invalid| self.explain(invalid, &files, &etcd, is_member))?;
        let mut topology = of_member.map_or_else(|| etcd.topology_with_peers(&settings), Ok)?;
        if let Some(contacts) = contacts {
            (topology.contacts, topology.origin) = (contacts, Origin::Join);
        }
        Ok(NodeSettings { settings, topology, etcd, notices })
    }

    fn files(&self) -> Result<Files, String> {
        let read = |file: &PathBuf| {
            let name = format!("--config {}", file.display());
            text::read(file).map_err(|error| format!("{name}: {error}")).map(|text| (name, text))
        };
        Ok(Files { profile: self.profile_layer()?, config: self.config.as_ref().map(read).transpose()? })
    }

    /// Whether etcd's settings describe the cluster. `own` are the settings without them.
    fn is_etcd_member(&self, own: &Settings, etcd: &EtcdSettings) -> bool {
        if !own.cluster.peers.is_empty() || own.node.id != 0 || own.node.listen.is_some() {
            return false;
        }
        // Variables alone do not move a node that already runs without any settings.
        let dir = own.node.data_dir.clone().unwrap_or_else(|| "./data/node-1".into());
        let members = cluster_file::stored_members(&dir).ok().flatten();
        let is_bare = cluster_file::has_identity(&dir)
            && members.is_none_or(|(catalog, id)| catalog.is_founder(id))
            && cluster_file::founded(&dir).is_none_or(|(cluster, _)| cluster.peers == [ADDRESS_DEFAULT]);
        self.etcd.is_program_name || etcd.names_member() || (etcd.has_member_variables() && !is_bare)
    }

    /// Names the source of an invalid setting.
    fn explain(&self, invalid: Invalid, files: &Files, etcd: &EtcdSettings, is_member: bool) -> String {
        // Users have no file of a built-in profile, so an error in one names only the setting.
        let is_built_in = built_in_profile(self.profile.as_deref().unwrap_or(PROFILE_DEFAULT)).is_some();
        let profile = Some(files.profile.clone()).filter(|_| !is_built_in);
        let layers =
            profile.into_iter().chain(files.config.clone()).chain([(FLAGS.into(), self.flags_layer())]);
        let Invalid { mut setting, reason } = invalid.located(&layers.collect::<Vec<_>>());
        match setting.as_str() {
            "--peers" if is_member => setting = "--initial-cluster".into(),
            "--cluster-name" if is_member => setting = "--initial-cluster-token".into(),
            _ => {}
        }
        let is_source = |given: &&Given| {
            let row = given.row.filter(|_| !given.source.name().starts_with("--"));
            row.is_some_and(|row| Some(row.own_name().unwrap_or(row.name)) == setting.strip_prefix("--"))
        };
        let source = etcd.applying().rfind(is_source).map(|given| format!(" ({})", given.source));
        format!("{setting}{}: {reason}", source.unwrap_or_default())
    }
}

/// Sets the paths within the data directory, and replaces that by its store.
fn place_files(settings: &mut Settings, prefers_member: bool) -> Result<(), String> {
    let dir = settings.data_dir();
    let store = data_dir::store_in(&dir, prefers_member);
    if store != dir {
        settings.node.data_dir = Some(store);
    }
    auto_tls::set_paths(&mut settings.node, &dir)
}

/// `None`: `kvserver` has no flag for the setting.
fn translate(given: &Given) -> Option<Result<NodeArgs, String>> {
    Some(given.as_own_flag()?.and_then(|flag| {
        let parsed = Translated::try_parse_from([OsString::new(), flag]).map(|parsed| parsed.node);
        parsed.map_err(|error| {
            let text = error.to_string();
            format!(
                "{}: {}",
                given.source,
                text.lines().next().unwrap_or_default().trim_start_matches("error: ")
            )
        })
    }))
}

impl Files {
    /// The settings with some flags below `--config` and some above it.
    fn merge(&self, lower: &[&NodeArgs], upper: &[&NodeArgs]) -> Result<Settings, String> {
        let layers_of =
            |all: &[&NodeArgs]| all.iter().map(|args| (FLAGS.into(), args.flags_layer())).collect();
        let layers = [
            vec![self.profile.clone()],
            layers_of(lower),
            Vec::from_iter(self.config.clone()),
            layers_of(upper),
        ];
        let mut settings = Settings::of_layers(&layers.concat()).map_err(|invalid| invalid.to_string())?;
        // Paths bypass TOML, because they need not be UTF-8.
        let node = &mut settings.node;
        let dir_of = |all: &[&NodeArgs]| all.iter().rev().find_map(|args| args.data_dir.clone());
        node.data_dir = dir_of(upper).or(node.data_dir.take()).or(dir_of(lower));
        let of_files = TlsFlags::of_settings(node);
        let tls =
            lower.iter().map(|args| &args.tls).chain([&of_files]).chain(upper.iter().map(|args| &args.tls));
        tls.for_each(|flags| flags.apply(node));
        Ok(settings)
    }
}

#[cfg(test)]
mod tests;
