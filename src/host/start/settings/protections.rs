//! Checks that a node gives every protection that its settings ask for.
//!
//! etcd ignores flags and variables beside its `--config-file`, so a unit may have leftovers that never had
//! an effect. Here they apply. The start is refused if one would hide data, or remove a protection of the
//! file.

use std::path::{Path, PathBuf};

use distribkv_base::input::path;
use distribkv_cluster::config::Settings;
use distribkv_edge::scope::port::Role;

use super::given::{Given, Source};
use super::sources::Sources;
use super::table::{Kind, Protects};
use crate::host::start::directory::{Content, Directory, has_identity};
use crate::host::start::setup::{NAME_DEFAULT, Setup};
use crate::host::start::url::Url;

const ADVICE: &str = "etcd would follow only the file. Remove the other setting, or change the file";
const METRICS_ADVICE: &str =
    "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url";

/// The settings that decide which cluster an empty directory gets.
const FOUNDING: [&str; 3] = ["initial-cluster", "initial-cluster-state", "initial-cluster-token"];

impl Sources {
    /// Checks the merged settings against each given one.
    pub fn check_protections(&self, Setup { settings, listeners, .. }: &Setup) -> Result<(), String> {
        let weakened = self.all.iter().find(|it| it.source == Source::Yaml && self.is_weakened(it));
        let weakened = weakened.map(|given| format!("another setting overrides {given}"));
        if let Some(conflict) = weakened.or_else(|| self.plain_listener()) {
            return Err(format!("{conflict}: {ADVICE}"));
        }
        if let Some((given, advice)) = self.all.iter().find_map(|it| Some((it, self.lack(it, settings)?))) {
            return Err(format!(
                "{given} asks for a protection or a feature that this node would not give: {advice}. To \
                 start without it, remove the setting"
            ));
        }
        let is_plain = listeners.iter().all(|(_, port)| port.role == Role::Peers || port.allows_plain_text);
        if is_plain && settings.node.cert_file.is_some() && self.get("listen-client-urls").is_none() {
            return Err(
                "--cert-file is set, but no listener uses it: set --listen-client-urls with https://".into(),
            );
        }
        Ok(())
    }

    /// The remedy, if a setting asks for more than the node gives.
    fn lack(&self, given: &Given, Settings { node, .. }: &Settings) -> Option<&'static str> {
        let (row, value) = (given.row, given.value.to_string_lossy());
        // A later value replaces it. In etcd, none replaces that of the file.
        if given.source != Source::Yaml && self.get(row.flag).is_some_and(|it| it.value != given.value) {
            return None;
        }
        if let Kind::Unsupported(harmless, advice) = row.kind {
            return (self.applies(given) && !harmless.contains(&&*value)).then_some(advice);
        }
        let (certificate, advice) = match row.flag {
            "listen-client-urls" | "listen-client-http-urls" | "advertise-client-urls" => {
                (&node.cert_file, "set --cert-file and --key-file")
            }
            "listen-peer-urls" | "initial-advertise-peer-urls" | "initial-cluster" => {
                (&node.peer_cert_file, "set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")
            }
            "listen-metrics-urls" => (&node.cert_file, METRICS_ADVICE),
            _ => return None,
        };
        let asks_for_tls = value.contains("https://") || value.contains("unixs://");
        (asks_for_tls && certificate.is_none()).then_some(advice)
    }

    fn of_yaml(&self, flag: &str) -> Option<&Given> {
        self.all.iter().rfind(|given| given.source == Source::Yaml && given.row.flag == flag)
    }

    fn plain_listener(&self) -> Option<String> {
        self.of_yaml("cert-file")?;
        let plain_urls = |given: &Given| {
            let urls = Url::parse_list(&given.value.to_string_lossy()).unwrap_or_default();
            urls.into_iter().filter(|url| !url.is_tls).collect::<Vec<_>>()
        };
        ["listen-client-urls", "listen-client-http-urls"].into_iter().find_map(|name| {
            let used = self.get(name)?;
            let allowed = self.of_yaml(name).map(plain_urls).unwrap_or_default();
            let added = plain_urls(used).into_iter().find(|url| !allowed.contains(url))?;
            Some(format!("{used} serves {} without the TLS of --config-file", added.text))
        })
    }

    /// Checks that the node uses the data of etcd's file, or founds its cluster.
    pub fn check_directory(&self, used: &Directory) -> Result<(), String> {
        if self.has_peers || self.get("config-file").is_none() {
            return Ok(());
        }
        let name = self.of_yaml("name").map_or(NAME_DEFAULT.into(), |given| given.value.to_string_lossy());
        let dir =
            self.of_yaml("data-dir").map_or_else(|| format!("{name}.etcd").into(), |it| expanded(&it.value));
        let store = Directory::store_in(&dir, true);
        let is_new = !has_identity(&used.store) && !matches!(used.content, Content::Interrupted);
        let has_data = !is_same_file(&store, &used.store)
            && match Directory::peek(&store, None).content {
                Content::Empty => false,
                // After a move to another directory, that of etcd is kept for the way back.
                Content::Etcd(..) => is_new,
                Content::Node(_) | Content::Interrupted => true,
                Content::Unusable(_) => has_identity(&store),
            };
        if has_data {
            let (dir, used) = (dir.display(), used.store.display());
            return Err(format!(
                "the data of --config-file is in {dir}, but a flag or variable for data-dir or name selects \
                 {used}: {ADVICE}"
            ));
        }
        let mut pairs = FOUNDING.into_iter().filter_map(|name| self.of_yaml(name).zip(self.get(name)));
        match pairs.find(|(of_file, other)| of_file.value != other.value && is_new) {
            Some((of_file, other)) => Err(format!("{other} overrides {of_file}: {ADVICE}")),
            None => Ok(()),
        }
    }

    /// Whether a later source relaxes a check that `asked` asks for.
    fn is_weakened(&self, asked: &Given) -> bool {
        let (row, Some(used)) = (asked.row, self.get(asked.row.flag)) else { return false };
        let [asked, used] = [asked, used].map(|given| given.typed().unwrap_or(false.into()));
        let names = |list: &toml::Value| {
            let names: Vec<String> = list.clone().try_into().unwrap_or_default();
            Vec::from_iter(names.iter().map(|name| name.trim().to_owned()))
        };
        match (row.protects, asked.as_str().zip(used.as_str())) {
            _ if asked == used => false,
            (Protects::No | Protects::Yes, _) => false,
            (Protects::SameFile, paths) => {
                paths.is_none_or(|(one, other)| !is_same_file(&expanded(one), &expanded(other)))
            }
            (Protects::StaysOn, _) => asked == true.into(),
            (Protects::NoMoreNames, _) => names(&used).iter().any(|it| !names(&asked).contains(it)),
            (Protects::NoLower, versions) => versions.is_none_or(|(asked, used)| used < asked),
        }
    }
}

fn expanded(path: impl Into<PathBuf> + Copy) -> PathBuf {
    path::expand(path.into()).unwrap_or_else(|_| path.into())
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one == other || one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}
