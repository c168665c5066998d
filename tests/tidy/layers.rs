//! The layers inside the crates, and the parts of other crates that each layer may use.

use std::collections::BTreeSet;

use crate::paths::{absolute, module_of, named};
use crate::source::{Found, Source};
use crate::{check, lines_found, rust_sources};

/// Each layer, with the others that it may use. A module belongs to the layer with the longest matching path.
/// Every layer may use `base`, and programs may use every library.
const LAYERS: &[(&str, &str)] = &[
    ("base", ""),
    ("base::input", ""),
    ("version", ""),
    ("help", ""),
    ("raft", ""),
    ("env", ""),
    ("env::metrics", "env"),
    ("log", "raft env"),
    ("state", "state::engine"),
    ("state::engine", ""),
    ("state::kv", "state state::engine"),
    ("state::mvcc", "state state::engine"),
    ("state::auth", "state::kv state::mvcc"),
    ("state::etcd_snapshot", "state::auth state::mvcc"),
    ("state::machine", "state::engine state::kv state::mvcc"),
    ("state::expiring", "state::machine"),
    ("client::wire", ""),
    ("client::tls", "base::input"),
    ("client", "base::input client::wire client::tls"),
    ("cluster", "state::machine"),
    ("cluster::config", "base::input"),
    ("cluster::members", "base::input raft log cluster::config"),
    ("cluster::admission", "log env cluster::config cluster::members"),
    ("shard::route", "raft state::kv state::mvcc state::machine cluster cluster::members"),
    ("shard::runner_config", "raft state::kv cluster::members cluster shard::route"),
    ("shard::counters", "raft env::metrics"),
    ("shard::fair_queue", "env"),
    ("shard::share", ""),
    (
        "shard::calls",
        "raft env state::kv cluster::members cluster shard::route shard::runner_config shard::share",
    ),
    (
        "shard::storage::files",
        "log env env::metrics state::engine state::kv state::mvcc state::machine shard::runner_config",
    ),
    (
        "shard::storage",
        "raft log env env::metrics state::engine state::machine cluster shard::route shard::runner_config \
         shard::counters shard::calls shard::storage::files shard::share",
    ),
    ("shard::tables", "shard::runner_config shard::storage shard::storage::files"),
    (
        "shard::replay",
        "raft state::engine state::kv state::mvcc state::machine shard::runner_config shard::storage \
         shard::storage::files",
    ),
    ("shard::status", "raft log env shard::storage"),
    (
        "shard::turn",
        "raft log env state::engine cluster shard::route shard::runner_config shard::calls shard::storage \
         shard::storage::files",
    ),
    (
        "shard::service",
        "raft env env::metrics state::engine state::kv state::mvcc state::machine cluster shard::route \
         shard::runner_config shard::storage shard::storage::files shard::turn shard::fair_queue",
    ),
    // It names neither `kv` nor `mvcc`.
    (
        "shard::replica",
        "raft log env env::metrics state::engine state::machine cluster::members cluster shard::route \
         shard::runner_config shard::counters shard::calls shard::storage shard::storage::files \
         shard::status shard::turn shard::service shard::fair_queue",
    ),
    // The runner, and the exports of the crate.
    (
        "shard",
        "raft log env env::metrics state::engine state::kv state::mvcc state::machine cluster::members \
         cluster::config cluster::admission cluster shard::route shard::runner_config shard::calls \
         shard::storage shard::storage::files shard::status shard::turn shard::replica shard::fair_queue",
    ),
    (
        "edge",
        "env env::metrics state::kv state::mvcc state::auth client::wire client::tls shard cluster \
         shard::route cluster::config cluster::members shard::fair_queue shard::share state::etcd_snapshot",
    ),
    (
        "archive",
        "base::input state::engine state::kv state::mvcc state::auth state::machine state::expiring \
         state::etcd_snapshot client client::wire raft log cluster::members cluster shard::route \
         shard::replay shard::tables",
    ),
    ("distribkv::flags", ""),
    ("distribkv::tune", "cluster::config cluster shard::route edge"),
    (
        "distribkv::inspect",
        "raft log env state::engine state::kv state::mvcc state::machine cluster shard::route \
         cluster::config cluster::members",
    ),
    (
        "distribkv::host",
        "base::input raft log env env::metrics state::engine state::kv state::mvcc state::auth \
         state::machine state::expiring client::tls shard cluster::config cluster::admission cluster \
         shard::route shard::tables edge cluster::members shard::fair_queue shard::replay \
         state::etcd_snapshot archive distribkv::inspect",
    ),
];

/// Pure data types and constants that one module may use, although its layer may not use theirs.
const DATA_TYPES: &[(&str, &str)] = &[
    ("cluster::members::placement::model", "cluster::place::Layout"),
    ("shard::route::export", "state::engine::backup::BackupPart"),
    ("shard::route::groups", "log::Holdings"),
    ("cluster::place", "cluster::config::CLUSTER_NODES_MAX"),
    ("cluster::place", "cluster::members::keyspace_number"),
];

/// The layers inside `edge`, from the top. A module may use only those of later rows.
const EDGE_LAYERS: &[&[&str]] = &[
    &["connection"],
    &["dispatch"],
    &["native", "etcd", "web"],
    &["call"],
    &["scope"],
    &["access"],
    &["members", "watch"],
    &["keyspace"],
    &["grpc"],
    &["http2"],
    &["limits"],
];

/// The layers of kvctl below its `lib.rs`, from the top.
const KVCTL_LAYERS: &[&[&str]] = &[&["cli", "etcdctl", "selection"], &["commands"], &["shared"]];

/// The files that only re-export the layers.
const EXEMPT: [&str; 2] = ["src/lib.rs", "src/released.rs"];

#[test]
fn imports_respect_the_layers() {
    check("a module may import only from lower layers: see LAYERS here", layer_violations);
}

#[test]
fn the_layers_name_only_existing_modules() {
    assert_eq!(missing_modules(&rust_sources()), BTreeSet::new(), "remove these names from this file");
}

/// The modules that the tables name, and that have no file.
fn missing_modules(sources: &[Source]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (layer, allowed) in LAYERS {
        names.extend(allowed.split_whitespace().chain([*layer]).map(str::to_owned));
    }
    for (user, item) in DATA_TYPES {
        let (owner, _) = item.rsplit_once("::").expect("an item is in a module");
        names.extend([*user, owner].map(str::to_owned));
    }
    for (root, rows) in [("edge", EDGE_LAYERS), ("kvctl", KVCTL_LAYERS)] {
        names.extend(rows.iter().copied().flatten().map(|name| format!("{root}::{name}")));
    }
    for module in sources.iter().filter_map(module_of) {
        names.remove(&module.join("::"));
    }
    names
}

#[test]
fn missing_modules_are_found() {
    let missing = missing_modules(&[Source::of_rust("src/crates/shard/src/route/mod.rs", "")]);
    assert!(!missing.contains("shard::route"));
    for name in ["cluster::config", "cluster::place", "edge::grpc", "kvctl::shared"] {
        assert!(missing.contains(name), "{name}");
    }
}

fn layer_of(module: &[&str]) -> Option<&'static (&'static str, &'static str)> {
    let contains = |layer: &str| module.starts_with(&Vec::from_iter(layer.split("::")));
    LAYERS.iter().filter(|(layer, _)| contains(layer)).max_by_key(|(layer, _)| layer.len())
}

/// Whether a path inside `edge` points up or sideways. The exports of its root belong to no layer.
fn breaks_edge_layers(module: &[&str], item: &[&str]) -> bool {
    let (["edge", from, ..], ["edge", to, ..]) = (module, item) else { return false };
    breaks_rows(EDGE_LAYERS, from, to)
}

fn breaks_rows(rows: &[&[&str]], from: &str, to: &str) -> bool {
    let row = |name: &str| rows.iter().position(|row| row.contains(&name));
    row(from).zip(row(to)).is_none_or(|(upper, lower)| from != to && upper >= lower)
}

fn kvctl_violations(source: &Source, module: &[&str], found: &mut Found) {
    for (number, path) in named(source) {
        let Some(item) = absolute(module, &path) else { continue };
        let rule = match (module, &item[..]) {
            ([_, "commands", from, ..], ["kvctl", "commands", to, ..]) if from != to => {
                "commands share code only through `shared`"
            }
            ([_, from, ..], ["kvctl", to, ..]) if breaks_rows(KVCTL_LAYERS, from, to) => "see KVCTL_LAYERS",
            _ => continue,
        };
        found.push((number, format!("{} must not use {path}: {rule}", module.join("::"))));
    }
}

fn layer_violations(source: &Source, found: &mut Found) {
    let Some(module) = module_of(source).filter(|_| !EXEMPT.contains(&&*source.path)) else { return };
    if module[0] == "kvctl" {
        return kvctl_violations(source, &module, found);
    }
    let Some((layer, allowed)) = layer_of(&module) else {
        found.push((1, format!("{} is missing in LAYERS", module.join("::"))));
        return;
    };
    let may_use = |used: &str| allowed.split(' ').chain([*layer, "base"]).any(|name| name == used);
    for (number, path) in named(source) {
        // Only a whole path says which layer it names: `use other::{kv, mvcc}` is checked in its expanded
        // form.
        let Some(item) = absolute(&module, &path).filter(|item| item.len() > 1) else { continue };
        if DATA_TYPES.contains(&(&module.join("::"), &item.join("::"))) {
            continue;
        }
        if !layer_of(&item).is_some_and(|(used, _)| may_use(used)) {
            found.push((number, format!("{layer} must not use {path}")));
        } else if breaks_edge_layers(&module, &item) {
            found.push((number, format!("edge::{} must not use {path}: see EDGE_LAYERS", module[1])));
        }
    }
}

#[test]
fn layer_violations_are_found() {
    let text = r"use crate::{engine::A, mvcc};
use distribkv_base::{ids::B, input::C};
fn a() {
    super::super::mvcc::d();
    super::e();
}
";
    let found = |path| lines_found(path, text, layer_violations);
    assert_eq!(found("src/crates/state/src/kv/x.rs"), [1, 2, 4]);
    assert_eq!(found("src/crates/state/src/kv/codec/x.rs"), [1, 2]);
    assert_eq!(found("src/crates/state/src/mvcc/x.rs"), [2]);
    assert_eq!(found("src/crates/strange/src/lib.rs"), [1]);
    assert_eq!(found("src/bin/x.rs"), [0; 0]);
    assert_eq!(lines_found("src/host/x.rs", "use crate::shard::Runner;\n", layer_violations), [1]);
}

#[test]
fn violations_inside_kvctl_are_found() {
    let text = r"use crate::shared::print::A;
use crate::commands::put::B;
use crate::commands::Command;
use crate::cli::C;
use crate::run;
";
    let found = |file| lines_found(&format!("src/crates/kvctl/src/{file}.rs"), text, layer_violations);
    assert_eq!(found("lib"), [0; 0]);
    assert_eq!(found("selection"), [4, 5]);
    assert_eq!(found("commands/mod"), [4, 5]);
    assert_eq!(found("commands/put/x"), [3, 4, 5]);
    assert_eq!(found("commands/get"), [2, 3, 4, 5]);
    assert_eq!(found("shared/x"), [2, 3, 4, 5]);
    assert_eq!(found("strange"), [1, 2, 3, 4, 5]);
}

#[test]
fn violations_inside_edge_are_found() {
    let text = "use crate::grpc::A;\nuse crate::etcd::B;\nuse crate::dispatch::C;\nuse crate::Edge;\n";
    let found = |part| lines_found(&format!("src/crates/edge/src/{part}/x.rs"), text, layer_violations);
    assert_eq!(found("connection"), [4]);
    assert_eq!(found("etcd"), [3, 4]);
    assert_eq!(found("native"), [2, 3, 4]);
    assert_eq!(found("strange"), [1, 2, 3, 4]);
}
