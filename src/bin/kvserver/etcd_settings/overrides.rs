//! etcd ignores flags and variables beside its `--config-file`, so a unit may have leftovers that never had
//! an effect. Here they apply. The start is refused if one would hide data, or remove a protection of the
//! file.

use std::path::{Path, PathBuf};

use distribkv::host::cluster_file::has_identity;
use distribkv_base::input::path;
use distribkv_log::metadata::etcd_guard;
use distribkv_shard::config::Node;

use super::members::NAME_DEFAULT;
use super::table::TRUE;
use super::url::Url;
use super::{EtcdSettings, Given};

const ADVICE: &str = "etcd would follow only the file. Remove the other setting, or change the file";

/// The settings that decide which cluster an empty directory gets.
const FOUNDING: [&str; 3] = ["initial-cluster", "initial-cluster-state", "initial-cluster-token"];

impl EtcdSettings {
    /// Checks the merged settings of a node against the file.
    pub(super) fn check_overrides(&self, node: &Node) -> Result<(), String> {
        if self.get("config-file").is_none() {
            return Ok(());
        }
        let of_store = || self.other_store(node.data_dir.as_deref().filter(|_| !self.has_peers)?);
        match self.weaker_check(node).or_else(|| self.plain_listener()).or_else(of_store) {
            Some(conflict) => Err(format!("{conflict}: {ADVICE}")),
            None => Ok(()),
        }
    }

    fn of_file(&self, name: &str) -> Option<&Given> {
        self.all.iter().rfind(|given| given.is_of_file() && given.row.is_some_and(|row| row.name == name))
    }

    fn other_store(&self, used: &Path) -> Option<String> {
        let name = self.of_file("name").map_or(NAME_DEFAULT.into(), |given| given.value.to_string_lossy());
        let dir = self.of_file("data-dir").map_or_else(|| format!("{name}.etcd").into(), path_of);
        // After a move to another directory, that of etcd is kept for the way back.
        let is_unmoved = etcd_guard::etcd_store(&dir).is_some() && !has_identity(used);
        let store = crate::data_dir::store_in(&dir, true);
        if (has_identity(&store) || is_unmoved) && !is_same_file(&store, used) {
            let (dir, used) = (dir.display(), used.display());
            return Some(format!(
                "the data of --config-file is in {dir}, but a flag or variable for data-dir or name selects \
                 {used}"
            ));
        }
        let mut pairs = FOUNDING.into_iter().filter_map(|name| self.of_file(name).zip(self.get(name)));
        let (of_file, other) = pairs.find(|(of_file, other)| of_file.value != other.value)?;
        (!has_identity(used)).then(|| format!("{} overrides {}", other.source, of_file.source))
    }

    fn plain_listener(&self) -> Option<String> {
        self.of_file("cert-file")?;
        let plain_urls = |given: &Given| {
            let urls = Url::parse_list(&given.value.to_string_lossy()).unwrap_or_default();
            urls.into_iter().filter(|url| !url.is_tls).collect::<Vec<_>>()
        };
        ["listen-client-urls", "listen-client-http-urls"].into_iter().find_map(|name| {
            let (used, allowed) = (self.get(name)?, self.of_file(name).map(plain_urls).unwrap_or_default());
            let added = plain_urls(used).into_iter().find(|url| !allowed.contains(url))?;
            Some(format!("{} serves {} without the TLS of --config-file", used.source, added.text))
        })
    }

    /// Finds a check of certificates that the file asks for, and that the node would relax.
    fn weaker_check(&self, node: &Node) -> Option<String> {
        let is_relaxed = |given: &&Given| {
            let value = given.value.to_string_lossy();
            let is_other =
                |used: &Option<PathBuf>| used.as_ref().is_none_or(|it| !is_same_file(it, &path_of(given)));
            let allows_more = |used: &[String]| {
                used.is_empty() || used.iter().any(|name| value.split(',').all(|it| it.trim() != name.trim()))
            };
            match given.row.map(|row| row.name) {
                Some("trusted-ca-file") => is_other(&node.trusted_ca_file),
                Some("peer-trusted-ca-file") => is_other(&node.peer_trusted_ca_file),
                Some("client-cert-auth") => TRUE.contains(&&*value) && !node.client_cert_auth,
                Some("peer-cert-allowed-cn") => allows_more(&node.peer_cert_allowed_cn),
                Some("peer-cert-allowed-hostname") => allows_more(&node.peer_cert_allowed_hostname),
                Some("client-cert-allowed-cn") => allows_more(&node.client_cert_allowed_cn),
                Some("client-cert-allowed-hostname") => allows_more(&node.client_cert_allowed_hostname),
                Some("cipher-suites") => allows_more(&node.cipher_suites),
                Some("client-crl-file") => is_other(&node.client_crl_file),
                Some("peer-crl-file") => is_other(&node.peer_crl_file),
                Some("tls-min-version") => node.tls_min_version.as_deref() < Some(&value),
                _ => false,
            }
        };
        let relaxed = self.all.iter().filter(|given| given.is_of_file()).find(is_relaxed)?;
        Some(format!("another setting overrides {}", relaxed.source))
    }
}

fn path_of(given: &Given) -> PathBuf {
    path::expand((&given.value).into()).unwrap_or_else(|_| (&given.value).into())
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}
