//! Merges flags, variables and files into the [`Setup`] of a node.
//!
//! | module | content |
//! |---|---|
//! | [`table`] | every setting: its key, its flag, etcd's name, its type, and whether it protects |
//! | `given`, `etcd_file`, `yaml` | each source yields rows with their values and places |
//! | `sources` | their order |
//! | `members` | nodes and listeners from etcd's names and URLs |
//! | `protections` | refuses the settings that ask for a missing protection, or that remove one |
//!
//! Invariant: no setting is ignored silently. One that asks for a protection that the node lacks prevents the
//! start. The others without an effect are logged.

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use distribkv_base::input::address;
use distribkv_cluster::config::{Invalid, Node, REQUEST_BYTES_MAX, Settings};
use distribkv_env::os::cgroup;

use super::directory::{Directory, has_identity};
use super::setup::{ADDRESS_DEFAULT, NAME_DEFAULT, Origin, Setup};
use super::stored::Stored;
use given::Source;
use table::{Kind, Row};

mod etcd_file;
mod given;
mod members;
mod protections;
mod sources;
pub mod table;
mod yaml;

pub use given::{Given, number, split_flags, variables};
pub use sources::Sources;

/// The folder of generated certificates in a data directory. It is that of etcd, because scripts read it.
const FIXTURES_DIR: &str = "fixtures";

impl Sources {
    /// Whether only variables describe a member. They do not move a node that already runs without any
    /// settings, because they may be those of an etcd beside it. Only this case reads a directory.
    #[must_use]
    pub fn has_member_variables(&self) -> bool {
        let is_of_member = |row: &Row| matches!(row.kind, Kind::Member(_)) || row.flag == "data-dir";
        let is_bare = |dir: PathBuf| {
            has_identity(&dir) && Directory::peek(&dir, None).node().is_none_or(Stored::is_bare)
        };
        self.all.iter().any(|it| it.source == Source::Variable && is_of_member(it.row))
            && !self.names_member()
            && self.own_settings().is_ok_and(|own| {
                !names_cluster(&own) && !is_bare(own.node.data_dir.unwrap_or("./data/node-1".into()))
            })
    }

    /// Merges all sources, and validates the result. With `prefers_etcd`, a node whose flags and files name
    /// no cluster gets the defaults and the variables of etcd.
    pub fn merge(&mut self, prefers_etcd: bool) -> Result<Setup, String> {
        let parse_join = |list: &str| address::parse_endpoints(&[list]).map_err(|fault| fault.to_string());
        let join = self.parsed("join", |list| parse_join(&list.to_string_lossy()))?;
        let own = self.own_settings()?;
        let is_joiner = join.is_some() && (own.cluster.peers.is_empty() || own.node.id == 0);
        if !is_joiner && (names_cluster(&own) || !(prefers_etcd || self.names_member())) {
            self.set_has_peers()?;
        }
        let is_forced = self.parsed("force-new-cluster", given::switch)? == Some(true);
        if is_forced && (self.get("recover").is_some() || join.is_some()) {
            return Err("--force-new-cluster leaves the cluster: remove it, or --recover and --join".into());
        }
        let token_notice = self.translate_token()?;
        let settings = sources::merge(self.applying())?;
        let mut setup = Setup { warnings: self.notices(&settings), settings, is_forced, ..Setup::default() };
        setup.warnings.extend(token_notice);
        setup.has_root_password = self.get("root-password").or(self.get("root-password-file")).is_some();
        setup.serves_alone = self.parsed("serve-alone", given::switch)? == Some(true);
        let Settings { cluster, node } = &mut setup.settings;
        let nodes = self.parsed("nodes-on-host", number::<NonZeroU64>)?;
        if let Some(nodes) = nodes
            && node.memory_bytes == 0
        {
            node.memory_bytes = (cgroup::memory_bytes() / nodes).max(64 << 20);
        }
        if !self.has_peers {
            self.adjust_member(&mut setup, is_joiner)?;
        } else if cluster.peers.is_empty() && self.get("config").is_none() {
            (cluster.peers, node.id) = (vec![ADDRESS_DEFAULT.into()], node.id.max(1));
        }
        place_generated_files(&setup.settings.data_dir(), &mut setup.settings.node)?;
        match (self.has_peers, is_joiner) {
            (true, _) => self.validate(&setup.settings).and_then(|()| self.set_up_with_peers(&mut setup))?,
            (false, true) => self.set_up_joiner(&mut setup)?,
            (false, false) => self.set_up_member(&mut setup)?,
        }
        self.validate(&setup.settings)?;
        if let Some(join) = join {
            (setup.contacts, setup.origin) = (join.addresses, Origin::Join);
        }
        Ok(setup)
    }

    /// Whether a flag or etcd's file describes a member.
    fn names_member(&self) -> bool {
        self.all.iter().any(|it| it.source != Source::Variable && matches!(it.row.kind, Kind::Member(_)))
    }

    /// The settings without etcd's variables and file.
    fn own_settings(&self) -> Result<Settings, String> {
        sources::merge(self.applying().filter(|it| !it.is_of_etcd()))
    }

    /// Adds etcd's default directory, and adjusts the values that only a node with `--peers` refuses.
    fn adjust_member(&self, setup: &mut Setup, is_joiner: bool) -> Result<(), String> {
        let (node, notices) = (&mut setup.settings.node, &mut setup.warnings);
        if node.data_dir.is_none() {
            let name = self.text("name").or((!is_joiner).then(|| NAME_DEFAULT.into()));
            node.data_dir = Some(format!("{}.etcd", name.ok_or("--join needs --name or --data-dir")?).into());
        }
        if node.max_request_bytes > REQUEST_BYTES_MAX {
            node.max_request_bytes = REQUEST_BYTES_MAX;
            notices.push(format!("--max-request-bytes is above the limit: using {REQUEST_BYTES_MAX}"));
        }
        let is_alone = self.text("initial-cluster").is_none_or(|members| !members.contains(','));
        let lacks_ca = node.peer_cert_file.is_some() && node.peer_trusted_ca_file.is_none();
        if is_alone && lacks_ca && !node.peer_client_cert_auth {
            node.peer_trusted_ca_file = node.peer_cert_file.clone();
            let notice = "no --peer-trusted-ca-file: peers need a certificate that is in --peer-cert-file";
            notices.push(notice.into());
        }
        Ok(())
    }

    /// Names the source of an invalid setting.
    fn validate(&self, settings: &Settings) -> Result<(), String> {
        let Err(invalid) = settings.validate() else { return Ok(()) };
        let Invalid { setting, reason } = &invalid;
        let (flag, key) = (setting.strip_prefix("--"), format!("node.{setting}"));
        Err(match self.applying().rfind(|it| Some(it.row.flag) == flag || it.row.key == key) {
            Some(given) if given.source == Source::Flag => format!("{given}: {reason}"),
            Some(given) if given.is_of_etcd() => format!("{setting} ({given}): {reason}"),
            Some(_) => invalid.located(&self.files).to_string(),
            None => invalid.to_string(),
        })
    }

    /// A line for each field and each other given setting: its name, its value in `used`, and its source.
    #[must_use]
    pub fn describe(&self, used: &Settings) -> Vec<String> {
        let merged = sources::merge(self.applying()).unwrap_or_default();
        let mut lines = Vec::new();
        for row in table::rows() {
            let given = self.applying().rfind(|it| (it.row.key, it.row.flag) == (row.key, row.flag));
            let (name, value) = match (used.value(row.key), given, row.kind) {
                (Some(value), ..) => (row.key, value.to_string()),
                (None, None, _) => continue,
                (None, _, Kind::Secret | Kind::Unsupported(..)) => (row.flag, "(hidden)".into()),
                (None, Some(given), _) => (row.flag, format!("{:?}", given.value)),
            };
            let source = given.map_or("default".into(), Given::to_string);
            let is_same = used.value(row.key) == merged.value(row.key);
            lines.push(format!("{name} = {value}  # {}", if is_same { &source } else { "derived" }));
        }
        lines
    }
}

fn names_cluster(own: &Settings) -> bool {
    !own.cluster.peers.is_empty() || own.node.id != 0 || own.node.listen.is_some()
}

/// Sets the paths for `--auto-tls` and `--peer-auto-tls`. As in etcd, given files turn the flag of their side
/// off.
fn place_generated_files(data_dir: &Path, node: &mut Node) -> Result<(), String> {
    let paths =
        |side| ["cert.pem", "key.pem"].map(|name| Some(data_dir.join(FIXTURES_DIR).join(side).join(name)));
    node.auto_tls &= node.cert_file.is_none() && node.key_file.is_none();
    node.peer_auto_tls &= node.peer_cert_file.is_none() && node.peer_key_file.is_none();
    if node.auto_tls {
        [node.cert_file, node.key_file] = paths("client");
    }
    if !node.peer_auto_tls {
        return Ok(());
    }
    let has_names = !node.peer_cert_allowed_cn.is_empty() || !node.peer_cert_allowed_hostname.is_empty();
    let has_files = node.peer_trusted_ca_file.is_some() || node.peer_crl_file.is_some();
    if has_names || has_files || node.peer_client_cert_auth {
        let advice = "remove it, or set --peer-cert-file and --peer-key-file";
        return Err(format!("--peer-auto-tls verifies no peer, but another setting asks for that: {advice}"));
    }
    [node.peer_cert_file, node.peer_key_file] = paths("peer");
    node.peer_trusted_ca_file = node.peer_cert_file.clone();
    Ok(())
}

#[cfg(test)]
mod tests;
