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
use std::rc::Rc;

use distribkv_base::input::{duration, path, text};
use distribkv_shard::config::{PROFILE_NAMES, Settings, built_in_profile};

use super::etcd_file;
use super::given::{Given, Place};
use super::row::{Kind, Protects};
use super::table::{etcd_row, rows};

const PROFILE_DEFAULT: &str = "balanced";

pub struct Sources {
    pub(super) all: Vec<Given>,
    /// The flags of etcd without a value, which count as unset.
    empty: Vec<Given>,
    /// Whether the node has its cluster from `--peers`.
    pub(super) has_peers: bool,
}

impl Sources {
    /// Combines variables and flags with the files that they name.
    pub fn read(variables: Vec<Given>, flags: Vec<Given>) -> Result<Self, String> {
        let mut all = [variables, flags].concat();
        // Templates write the settings that are not in use with an empty value. An empty list of members
        // stays, so that it founds no cluster.
        let may_be_unset = |it: &Given| {
            let is_text = matches!(it.kind(), Some(Kind::Text(_) | Kind::List(_))) && !it.is("log-level");
            it.row.is_none_or(|row| !row.etcd.is_empty())
                && (is_text || !it.has_field())
                && !it.is("initial-cluster")
        };
        let empty: Vec<_> = all.extract_if(.., |it| it.value.is_empty() && may_be_unset(it)).collect();
        if let Some(given) = empty.iter().find(|it| it.is("name") || it.is("initial-cluster-state")) {
            return Err(format!("{} needs a value", given.place));
        }
        let mut sources = Self { all, empty, has_peers: false };
        let files = [sources.toml_files()?, sources.yaml_file()?].concat();
        sources.all.extend(files);
        sources.all.retain(|it| !is_zero_interval(it));
        sources.all.sort_by_key(rank);
        Ok(sources)
    }

    fn toml_files(&self) -> Result<Vec<Given>, String> {
        let read = |file: &OsStr| path::expand(file.into()).and_then(|file| text::read(&file));
        let profile = self.get("profile").map_or(OsStr::new(PROFILE_DEFAULT), |given| &given.value);
        let name = format!("--profile {}", profile.display());
        let text = match profile.to_str().and_then(built_in_profile) {
            Some(text) => text.to_owned(),
            None => read(profile)
                .map_err(|error| format!("{name}: {error}; use {} or a file", PROFILE_NAMES.join(", ")))?,
        };
        let mut all = of_toml(name, text)?;
        if let Some(Given { value, .. }) = self.get("config") {
            let name = format!("--config {}", value.display());
            let text = read(value).map_err(|error| format!("{name}: {error}"))?;
            let config = of_toml(name, text)?;
            all.retain(|lower| {
                config.iter().all(|it| it.row.map(|row| row.key) != lower.row.map(|row| row.key))
            });
            all.extend(config);
        }
        Ok(all)
    }

    fn yaml_file(&self) -> Result<Vec<Given>, String> {
        let Some(given @ Given { value, place, .. }) = self.get("config-file") else { return Ok(Vec::new()) };
        let named = if given.is_variable() { format!(" ({place})") } else { String::new() };
        path::expand(value.into())
            .and_then(|file| etcd_file::read(&text::read(&file)?))
            .map_err(|reason| format!("--config-file {}{named}: {reason}", value.display()))
    }

    /// Drops the effect of the variables that are only for a node without `--peers`.
    pub(super) fn set_has_peers(&mut self) -> Result<(), String> {
        self.has_peers = true;
        // Only etcd's URLs show whether an empty `--cert-file` is meant, or an unset variable of a script.
        if let Some(given) = self.empty.iter().find(|it| it.has_field() || it.is("config-file")) {
            return Err(format!("{} is empty: it needs a value", given.place));
        }
        match self.get("config-file").filter(|given| given.is_variable()) {
            // The file may be that of an etcd beside this node, or it may turn on TLS.
            Some(Given { place, .. }) => Err(format!(
                "{place} is not followed by a node with --peers: remove it, or use --config-file"
            )),
            None => Ok(()),
        }
    }

    /// Turns the option `ttl` of `auth-token=jwt,…` into `auth-token-ttl`. Returns a notice.
    pub(super) fn translate_token(&mut self) -> Result<Option<String>, String> {
        let Some(Given { value, place, .. }) = self.get("auth-token").cloned() else { return Ok(None) };
        let value = value.to_string_lossy();
        let mut options = value.split(',');
        match options.next() {
            Some("simple") => return Ok(None),
            Some("jwt") => {}
            _ => return Err(format!("{place}: the type is neither simple nor jwt")),
        }
        let notice =
            format!("{place} asks for jwt: the cluster signs tokens of its own, and uses only the ttl");
        if let Some(ttl) = options.find_map(|option| option.strip_prefix("ttl=")) {
            let ttl = Given { row: etcd_row("auth-token-ttl"), value: ttl.into(), place };
            if !is_zero_interval(&ttl) {
                self.all.insert(self.all.partition_point(|it| rank(it) < CONFIG_RANK), ttl);
            }
        }
        Ok(Some(notice))
    }

    pub(super) fn applying(&self) -> impl DoubleEndedIterator<Item = &Given> {
        self.all.iter().filter(|given| self.applies(given))
    }

    pub(super) fn applies(&self, given: &Given) -> bool {
        given.row.is_some_and(|row| row.is_for_all_nodes || !self.has_peers || !given.is_variable())
    }

    pub(super) fn get(&self, flag: &str) -> Option<&Given> {
        self.applying().rfind(|given| given.is(flag))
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
        self.get(flag)
            .map(|it| parse(&it.value).map_err(|reason| format!("{}: {reason}", it.place)))
            .transpose()
    }

    /// The name of the profile. For a file, this is the file name without its directories.
    #[must_use]
    pub fn profile_name(&self) -> String {
        let named = self.text("profile").unwrap_or(PROFILE_DEFAULT.into());
        Path::new(&named).file_name().map_or(named.clone(), |file| file.to_string_lossy().into_owned())
    }

    /// The place of etcd's log, if that is not in the data directory. Only a conversion reads it.
    #[must_use]
    pub fn wal_dir(&self) -> Option<&Path> {
        let is_named = |it: &&Given| {
            let name = it.place.name().to_lowercase().replace('_', "-");
            it.row.is_none() && ["--wal-dir", "etcd-wal-dir", "wal-dir"].contains(&&*name)
        };
        self.all.iter().rfind(is_named).map(|given| given.value.as_ref())
    }

    /// The notices about the settings without an effect on these merged ones.
    pub(super) fn notices(&self, merged: &Settings) -> Vec<String> {
        let ignored = |of_variables| {
            self.all.iter().filter(move |it| !self.applies(it) && it.is_variable() == of_variables)
        };
        let lists: [(_, Vec<_>); 3] = [
            ("variables of etcd", ignored(true).collect()),
            ("settings of etcd", ignored(false).collect()),
            ("empty flags", self.empty.iter().collect()),
        ];
        let mut notices = Vec::new();
        for (kind, list) in lists.iter().filter(|(_, list)| !list.is_empty()) {
            let names: Vec<_> = list.iter().map(|given| given.place.name()).collect();
            notices.push(format!("ignoring these {kind}: {}", names.join(", ")));
        }
        for given in self.applying().filter(|it| it.is_variable() || it.is_of_yaml()) {
            if merge(self.applying().chain([given])).is_ok_and(|changed| changed != *merged) {
                notices.push(format!("ignoring the {}: a flag or a file sets another value", given.place));
            }
        }
        notices
    }
}

/// The fields with these values. A later one overrides an earlier one.
pub(super) fn merge<'a>(all: impl Iterator<Item = &'a Given>) -> Result<Settings, String> {
    let (mut tables, mut settings) = (toml::toml! { [cluster] [node] }, Settings::default());
    for given in all {
        let Some((table, key)) = given.row.and_then(|row| row.key.split_once('.')) else { continue };
        // All values of flags and variables are strings.
        let fault = |reason: String| format!("{}: {}", given.place, reason.replace("type: string", "value"));
        tables[table].as_table_mut().expect("a table").insert(key.into(), given.typed().map_err(fault)?);
        settings = Settings::of_table(tables.clone()).map_err(|invalid| fault(invalid.reason))?;
    }
    Ok(settings)
}

/// The settings of a TOML file.
fn of_toml(name: String, text: String) -> Result<Vec<Given>, String> {
    let file = Rc::new((name, text));
    // Its errors have the position in the file.
    Settings::of_layers(std::slice::from_ref(&*file)).map_err(|invalid| invalid.to_string())?;
    let tables: toml::Table = file.1.parse().expect("it was just parsed");
    let given = rows().filter_map(|row| {
        let value = row.key.split_once('.').and_then(|(table, key)| tables.get(table)?.get(key))?;
        Some(Given { row: Some(row), value: "".into(), place: Place::Toml(Rc::clone(&file), value.clone()) })
    });
    Ok(given.collect())
}

fn is_zero_interval(given: &Given) -> bool {
    matches!(given.kind(), Some(Kind::Interval(_)))
        && duration::parse(&given.value.to_string_lossy()).is_ok_and(|time| time.is_zero())
}

const CONFIG_RANK: u8 = 3;

fn rank(given: &Given) -> u8 {
    let protects = given.row.is_some_and(|row| row.protects != Protects::No);
    let is_off = |it: &toml::Value| it.as_bool() == Some(false) || it.as_array().is_some_and(Vec::is_empty);
    match &given.place {
        Place::Toml(_, value) if protects && is_off(value) => 0,
        Place::Toml(file, _) if !protects && file.0.starts_with("--profile") => 0,
        Place::Variable(_) => 1,
        Place::Yaml(_) => 2,
        Place::Toml(..) => CONFIG_RANK,
        Place::Flag(_) => 4,
    }
}
