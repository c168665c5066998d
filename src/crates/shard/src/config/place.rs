//! Errors in settings files: the line, the column and the key, and for an unknown key the nearest known one.

use serde::Deserialize;
use strsim::levenshtein;
use toml::de::{DeTable, Error};

use super::{Cluster, Node};

/// Describes an error of the parser or of a value.
pub(super) fn describe(text: &str, error: &Error) -> String {
    let at = error.span().map_or(0, |span| span.start);
    let reason = reason(error);
    match key_at(text, at) {
        Some(key) => format!("{}: {key}: {reason}", position(text, at)),
        None => format!("{}: {reason}", position(text, at)),
    }
}

/// The message of an error, without the words of Rust.
pub(super) fn reason(error: &Error) -> String {
    let whole = |text: String, name| text.replace(&format!("expected {name}"), "expected a whole number");
    let message = ["u64", "u32", "u16"].into_iter().fold(error.message().to_owned(), whole);
    unknown_key(&message).unwrap_or(message)
}

/// The position and the key of a setting, if the file has it. The setting has the name of its flag or its
/// key.
pub(super) fn find(text: &str, setting: &str) -> Option<String> {
    let name = setting.trim_start_matches("--").replace('-', "_");
    let name = if name == "cluster_name" { "name" } else { &name };
    let keys = keys_of(text);
    let (key, _, value) = keys.iter().find(|(key, ..)| key.split_once('.').is_some_and(|it| it.1 == name))?;
    Some(format!("{}: {key}", position(text, *value)))
}

/// Line and column, both from 1, of a place in the text.
fn position(text: &str, at: usize) -> String {
    let before = text.get(..at).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    format!("line {line}, column {column}")
}

/// The key that has this place in its name or value.
fn key_at(text: &str, at: usize) -> Option<String> {
    let before = keys_of(text).into_iter().filter(|(_, start, _)| *start <= at);
    let (key, start, value) = before.max_by_key(|(_, start, _)| *start)?;
    // What is on later lines is part of the value only if it is an array of several lines.
    let is_on_line = !text[start..at.max(start)].contains('\n') || text[value..].starts_with(['[', '{']);
    is_on_line.then_some(key)
}

/// Every key with its table, and the offsets of its name and its value. If the file has errors, only the keys
/// that the parser could read.
fn keys_of(text: &str) -> Vec<(String, usize, usize)> {
    let (root, _) = DeTable::parse_recoverable(text);
    let mut keys = Vec::new();
    for (name, value) in root.get_ref() {
        keys.push((name.get_ref().to_string(), name.span().start, value.span().start));
        for (key, value) in value.get_ref().as_table().into_iter().flatten() {
            let path = format!("{}.{}", name.get_ref(), key.get_ref());
            keys.push((path, key.span().start, value.span().start));
        }
    }
    keys
}

/// What to write in place of a key that serde reports as unknown.
fn unknown_key(message: &str) -> Option<String> {
    let names = quoted(message.strip_prefix("unknown field ")?);
    let (unknown, known) = names.split_first()?;
    let tables = [("cluster", known_keys::<Cluster>()), ("node", known_keys::<Node>())];
    if let Some((table, _)) = tables.iter().find(|(_, keys)| keys.contains(unknown)) {
        return Some(format!("this key belongs in the table [{table}]"));
    }
    let nearest = known.iter().min_by_key(|key| levenshtein(unknown, key));
    let nearest = nearest.filter(|key| levenshtein(unknown, key) <= 1 + unknown.len() / 4);
    Some(match nearest {
        Some(key) => format!("unknown key; did you mean {key}?"),
        None => format!("unknown key; known are {}", known.join(", ")),
    })
}

/// The keys that a table may have, from the error for one that it may not have.
fn known_keys<T: for<'de> Deserialize<'de>>() -> Vec<String> {
    let refused = toml::from_str::<T>("'' = 0").err();
    refused.map(|error| quoted(error.message()).split_off(1)).unwrap_or_default()
}

/// The names between backquotes.
fn quoted(message: &str) -> Vec<String> {
    message.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use crate::config::{Invalid, Settings};

    fn refusal(text: &str) -> String {
        let layers = [("a.toml".to_owned(), text.to_owned())];
        let settings = Settings::of_layers(&layers);
        let checked = settings.and_then(|settings| settings.validate());
        checked.map_err(|invalid| invalid.located(&layers)).expect_err(text).to_string()
    }

    #[test]
    fn an_error_has_file_line_column_and_key() {
        for (text, want) in [
            ("[node]\nid = 1\n  cores = 4\n", "a.toml: line 3, column 11: node.cores: invalid type"),
            ("[cluster]\nshards = \"8\"", "a.toml: line 2, column 10: cluster.shards: invalid type"),
            ("[cluster]\r\nshards = -8", "a.toml: line 2, column 10: cluster.shards: invalid value"),
            ("[cluster]\npeers = [\n  \"a:1\",\n  \"b\"]", "a.toml: line 4, column 3: cluster.peers: \"b\":"),
            ("[node]\nlog_format = \"xml\"", "a.toml: line 2, column 14: node.log_format: unknown variant"),
            ("[cluster]\nname = \"é\" x", "a.toml: line 2, column 12: "),
            ("node = 3", "a.toml: line 1, column 8: node: invalid type"),
        ] {
            let refusal = refusal(text);
            assert!(refusal.starts_with(want), "{refusal}");
        }
    }

    #[test]
    fn a_value_out_of_range_has_its_place_too() {
        let cluster = "[cluster]\npeers = [\"a:1\"]\n";
        for (more, want) in [
            ("heartbeat_ms = 900\n[node]\nid = 1", "a.toml: line 3, column 16: cluster.heartbeat_ms: is 900"),
            ("name = \"\"\n[node]\nid = 1", "a.toml: line 3, column 8: cluster.name: has to be"),
            ("[node]\nid = 2", "a.toml: line 4, column 6: node.id: is 2"),
            ("[node]\nid = 1\ncalls_max = 1", "a.toml: line 5, column 13: node.calls_max: is 1"),
            ("[node]", "--id: is 0"),
        ] {
            let refusal = refusal(&format!("{cluster}{more}"));
            assert!(refusal.starts_with(want), "{refusal}");
        }
        let flags = [("a.toml".into(), "[node]\nid = 3".into()), ("flags".into(), "[node]\nid = 4".into())];
        let invalid = Invalid { setting: "--id".into(), reason: "is 4".into() };
        assert_eq!(invalid.clone().located(&flags), invalid, "the flag is the cause");
    }

    #[test]
    fn an_unknown_key_has_a_suggestion() {
        for (text, want) in [
            ("[node]\nshards = 3", "line 2, column 1: node.shards: this key belongs in the table [cluster]"),
            ("peers = []", "line 1, column 1: peers: this key belongs in the table [cluster]"),
            ("[node]\ndata-dir = \"x\"", "node.data-dir: unknown key; did you mean data_dir?"),
            ("[cluster]\nheartbeat = 5", "cluster.heartbeat: unknown key; did you mean heartbeat_ms?"),
            ("[nodes]\nid = 1", "nodes: unknown key; did you mean node?"),
            ("[cluster]\ncolour = 5", "cluster.colour: unknown key; known are name, peers, shards"),
        ] {
            let refusal = refusal(text);
            assert!(refusal.contains(want), "{refusal}");
        }
    }
}
