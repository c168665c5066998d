//! All given settings of a node, from the weakest to the strongest:
//!
//! ```text
//! default ─► --profile ─► etcd's variables ─► etcd's --config-file ─► --config ─► flags
//! ```
//!
//! For a setting that protects, a value in either TOML file ranks as `--config` does, and the default ranks
//! as `--profile` does. So a variable replaces no certificate of a profile, and a file that lists all
//! defaults turns no check of a variable off.

use std::ffi::OsStr;
use std::path::Path;

use distribkv_base::input::{duration, path, text};
use distribkv_cluster::config::{PROFILES, Settings, built_in_profile};

use super::etcd_file;
use super::given::{Given, Source, flags_of_certs_dir};
use super::table::{Kind, Protects, Row, etcd_row, rows};

/// The flags of etcd that must not be empty. An empty password would leave the node open.
const NEED_VALUES: [&str; 4] = ["name", "initial-cluster-state", "root-password", "root-password-file"];

pub struct Sources {
    pub(super) all: Vec<Given>,
    /// The flags of etcd without a value, which count as unset.
    empty: Vec<Given>,
    /// The names and texts of the TOML files. Users have no file of a built-in profile.
    pub(super) files: Vec<(String, String)>,
    /// Whether the node has its cluster from `--peers`.
    pub(super) has_peers: bool,
}

impl Sources {
    /// Combines variables and flags with the files that they name.
    pub fn read(variables: Vec<Given>, flags: Vec<Given>) -> Result<Self, String> {
        let certs_dir = flags.iter().rfind(|it| it.row.flag == "certs-dir");
        let implied = certs_dir.map(flags_of_certs_dir).transpose()?.unwrap_or_default();
        let mut all = [variables, implied, flags].concat();
        // Templates write the settings that are not in use with an empty value. An empty list of members
        // stays, so that it founds no cluster.
        let may_be_unset = |row: &Row| match row.kind {
            _ if row.flag == "initial-cluster" || row.flag == "log-level" => false,
            Kind::Ignored => true,
            Kind::Text(_) | Kind::List(_) => !row.etcd.is_empty(),
            _ => !row.etcd.is_empty() && row.key.is_empty(),
        };
        let empty: Vec<_> = all.extract_if(.., |it| it.value.is_empty() && may_be_unset(it.row)).collect();
        if let Some(given) = empty.iter().find(|it| NEED_VALUES.contains(&it.row.flag)) {
            return Err(format!("{given} needs a value"));
        }
        let mut sources = Self { all, empty, files: Vec::new(), has_peers: false };
        sources.add_toml_files()?;
        sources.all.extend(sources.yaml_file()?);
        sources.all.retain(|it| !is_zero_interval(it));
        sources.all.sort_by_key(rank);
        Ok(sources)
    }

    fn add_toml_files(&mut self) -> Result<(), String> {
        let read = |file: &OsStr| path::expand(file.into()).and_then(|file| text::read(&file));
        let profile = self.profile().to_owned();
        let name = format!("--profile {}", profile.display());
        if let Some(text) = profile.to_str().and_then(built_in_profile) {
            self.add_toml(Source::Profile, name, text.into())?;
            self.files.clear();
        } else {
            let names = PROFILES.map(|(name, _)| name).join(", ");
            let failed = |error| format!("{name}: {error}; use {names} or a file");
            let text = read(&profile).map_err(failed)?;
            self.add_toml(Source::Profile, name, text)?;
        }
        let Some(Given { value, .. }) = self.get("config") else { return Ok(()) };
        let name = format!("--config {}", value.display());
        let text = read(value).map_err(|error| format!("{name}: {error}"))?;
        self.add_toml(Source::Config, name, text)
    }

    /// Adds the settings of a TOML file, in the place of those of the profile.
    fn add_toml(&mut self, source: Source, name: String, text: String) -> Result<(), String> {
        // Its errors have the position in the file.
        Settings::of_layers(&[(name.clone(), text.clone())]).map_err(|invalid| invalid.to_string())?;
        let tables: toml::Table = text.parse().expect("it was just parsed");
        for row in rows() {
            let toml = row.key.split_once('.').and_then(|(table, key)| tables.get(table)?.get(key)).cloned();
            if toml.is_some() {
                self.all.retain(|it| it.source != Source::Profile || it.row.key != row.key);
                self.all.push(Given { row, value: "".into(), toml, source, name: name.clone() });
            }
        }
        self.files.push((name, text));
        Ok(())
    }

    fn yaml_file(&self) -> Result<Vec<Given>, String> {
        let Some(given @ Given { value, .. }) = self.get("config-file") else { return Ok(Vec::new()) };
        let named = if given.source == Source::Variable { format!(" ({given})") } else { String::new() };
        path::expand(value.into())
            .and_then(|file| etcd_file::read(&text::read(&file)?))
            .map_err(|reason| format!("--config-file {}{named}: {reason}", value.display()))
    }

    /// Drops the effect of the variables that are only for a node without `--peers`.
    pub(super) fn set_has_peers(&mut self) -> Result<(), String> {
        self.has_peers = true;
        // Only etcd's URLs show whether an empty `--cert-file` is meant, or an unset variable of a script.
        let needs_value = |it: &&Given| !it.row.key.is_empty() || it.row.flag == "config-file";
        if let Some(it) = self.empty.iter().find(needs_value) {
            return Err(format!("{it} is empty: it needs a value"));
        }
        // The file may be that of an etcd beside this node, or it may turn on TLS.
        if let Some(it) = self.get("config-file").filter(|it| it.source == Source::Variable) {
            let advice = "remove it, or use --config-file";
            return Err(format!("{it} is not followed by a node with --peers: {advice}"));
        }
        Ok(())
    }

    /// Turns the option `ttl` of `auth-token=jwt,…` into `auth-token-ttl`. Returns a notice.
    pub(super) fn translate_token(&mut self) -> Result<Option<String>, String> {
        let Some(given) = self.get("auth-token").cloned() else { return Ok(None) };
        let value = given.value.to_string_lossy();
        let mut options = value.split(',');
        match options.next() {
            Some("simple") => return Ok(None),
            Some("jwt") => {}
            _ => return Err(format!("{given}: the type is neither simple nor jwt")),
        }
        if let Some(ttl) = options.find_map(|option| option.strip_prefix("ttl=")) {
            let ttl = Given { row: etcd_row("auth-token-ttl"), value: ttl.into(), ..given.clone() };
            if !is_zero_interval(&ttl) {
                self.all.insert(self.all.partition_point(|it| rank(it) < Source::Config), ttl);
            }
        }
        Ok(Some(format!("{given} asks for jwt: the cluster signs tokens of its own, and uses only the ttl")))
    }

    pub(super) fn applying(&self) -> impl DoubleEndedIterator<Item = &Given> {
        self.all.iter().filter(|given| self.applies(given))
    }

    pub(super) fn applies(&self, given: &Given) -> bool {
        let is_foreign = self.has_peers && given.source == Source::Variable && !given.row.is_for_all_nodes;
        given.row.kind != Kind::Ignored && !is_foreign
    }

    pub(super) fn get(&self, flag: &str) -> Option<&Given> {
        self.applying().rfind(|given| given.row.flag == flag)
    }

    pub(super) fn text(&self, flag: &str) -> Option<String> {
        self.get(flag).map(|given| given.value.to_string_lossy().into_owned())
    }

    /// The value of a setting without a field.
    pub fn parsed<T>(
        &self,
        flag: &str,
        parse: impl FnOnce(&OsStr) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        self.get(flag).map(|it| parse(&it.value).map_err(|reason| format!("{it}: {reason}"))).transpose()
    }

    /// The name or the file of the profile.
    #[must_use]
    pub fn profile(&self) -> &OsStr {
        self.get("profile").map_or("balanced".as_ref(), |given| &given.value)
    }

    /// The place of etcd's log, if that is not in the data directory.
    #[must_use]
    pub fn wal_dir(&self) -> Option<&Path> {
        self.all.iter().rev().find_map(|given| given.value_of("wal-dir")).map(Path::new)
    }

    /// The notices about the settings without an effect on these merged ones.
    pub(super) fn notices(&self, merged: &Settings) -> Vec<String> {
        let ignored = self.all.iter().filter(|it| !self.applies(it));
        let (variables, others) = ignored.partition(|it| it.source == Source::Variable);
        let empty: Vec<_> = self.empty.iter().collect();
        let lists = [("variables of etcd", variables), ("settings of etcd", others), ("empty flags", empty)];
        let mut notices = Vec::new();
        for (kind, list) in lists.iter().filter(|(_, list)| !list.is_empty()) {
            let names: Vec<_> = list.iter().map(|given| &*given.name).collect();
            notices.push(format!("ignoring these {kind}: {}", names.join(", ")));
        }
        for given in self.applying().filter(|it| it.is_of_etcd()) {
            if merge(self.applying().chain([given])).is_ok_and(|changed| changed != *merged) {
                notices.push(format!("ignoring the {given}: a flag or a file sets another value"));
            }
        }
        notices
    }
}

/// The fields with these values. A later one overrides an earlier one.
pub(super) fn merge<'a>(all: impl Iterator<Item = &'a Given>) -> Result<Settings, String> {
    let (mut tables, mut settings) = (toml::toml! { [cluster] [node] }, Settings::default());
    for given in all {
        let Some((table, key)) = given.row.key.split_once('.') else { continue };
        // All values of flags and variables are strings.
        let fault = |reason: String| format!("{given}: {}", reason.replace("type: string", "value"));
        tables[table].as_table_mut().expect("a table").insert(key.into(), given.typed().map_err(fault)?);
        settings = Settings::of_table(tables.clone()).map_err(|invalid| fault(invalid.reason))?;
    }
    Ok(settings)
}

fn is_zero_interval(given: &Given) -> bool {
    matches!(given.row.kind, Kind::Interval(_))
        && duration::parse(&given.value.to_string_lossy()).is_ok_and(|time| time.is_zero())
}

/// The source whose strength a setting has.
fn rank(given: &Given) -> Source {
    match given.toml.as_ref() {
        _ if given.row.protects == Protects::No => given.source,
        Some(toml::Value::Boolean(false)) => Source::Profile,
        Some(toml::Value::Array(names)) if names.is_empty() => Source::Profile,
        Some(_) => Source::Config,
        None => given.source,
    }
}
