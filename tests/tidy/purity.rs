//! The rules that keep code deterministic: pure modules, and the only places with clocks and glommio.
//! `layers` keeps pure modules from importing the other modules of this project.

use std::collections::BTreeSet;

use crate::paths::named;
use crate::source::{Found, Source, words};
use crate::{check, lines_found, read, root};

/// The modules that are pure as a whole. Codecs are pure wherever they are.
const PURE: &[&str] = &[
    "src/crates/base/src/http2/",
    "src/crates/base/src/ids.rs",
    "src/crates/base/src/memory.rs",
    "src/crates/base/src/planted.rs",
    "src/crates/base/src/slot.rs",
    "src/crates/cluster/src/hint.rs",
    "src/crates/cluster/src/place.rs",
    "src/crates/raft/src/",
    "src/crates/shard/src/route/",
    "src/crates/state/src/",
    "src/host/start/answers.rs",
    "src/host/start/founders.rs",
    "src/host/start/join.rs",
    "src/host/start/owner.rs",
    "src/host/start/plan.rs",
    "src/tune/",
];
/// The crates that pure code may use.
const PURE_CRATES: [&str; 15] = [
    "std",
    "core",
    "alloc",
    "lz4_flex",
    "argon2",
    "aws_lc_rs",
    "base64",
    "bcrypt",
    "bytes",
    "crc32fast",
    "foldhash",
    "hashbrown",
    "prost",
    "thiserror",
    "xxhash_rust",
];
/// The parts of these crates that pure code must not use.
const IMPURE_PATHS: &str = "aws_lc_rs::rand std::env std::fs std::net std::os std::process std::thread \
     std::time::Instant std::time::SystemTime";
/// Words that must not occur in pure code.
const IMPURE_WORDS: [&str; 4] = ["HashMap", "HashSet", "async", "await"];
/// The ways to read a clock.
const CLOCKS: [&str; 3] = ["Instant::now", "SystemTime", "std::time::Instant"];
/// The only places that may read a clock: the implementation of `Env`, and code that never runs in the
/// simulator.
const CLOCK_PLACES: [&str; 6] = [
    "src/crates/env/",
    "src/crates/archive/",
    "src/crates/client/",
    "src/crates/kvctl/",
    "src/bin/",
    "loadgen/",
];
/// The items of glommio that `env` may use, and in which files. Its timers, sockets and files would wait
/// forever, and so would a task that the driver does not count.
const GLOMMIO_USES: [(&str, &str); 4] = [
    ("io::DmaBuffer allocate_dma_buffer_global", ""),
    ("GlommioError LocalExecutor LocalExecutorBuilder Placement", "uring/mod.rs"),
    ("TaskQueueHandle spawn_local_into", "uring/tasks.rs"),
    // Only the conversions from and to the standard library's stream.
    ("net::TcpStream", "os/net.rs socket/mod.rs"),
];

#[test]
fn clocks_are_read_only_by_env() {
    check("only the crate env may read a clock: pass the time as an argument", read_clocks);
}

#[test]
fn glommio_is_used_only_by_env() {
    check("only the crate env may use glommio, and nothing that needs its reactor", use_glommio);
}

#[test]
fn the_reactor_of_glommio_is_found() {
    let text = "use glommio::io::DmaFile;\nfn a() { glommio::timer::sleep(b); }\n";
    assert_eq!(lines_found("src/crates/env/src/a.rs", text, use_glommio), [1, 2]);
    assert_eq!(lines_found("src/crates/env/src/a.rs", "use glommio::io::DmaBuffer;\n", use_glommio), [0; 0]);
    assert_eq!(lines_found("src/host/a.rs", "use glommio::io::DmaBuffer;\n", use_glommio), [1]);
}

#[test]
fn pure_modules_are_pure() {
    let manifest = read(&root().join("Cargo.toml"));
    let crates = dependencies(&manifest);
    assert!(
        crates.contains("bytes") && crates.contains("tokio"),
        "the dependencies are incomplete: {crates:?}"
    );
    for place in PURE.iter().chain(&CLOCK_PLACES) {
        assert!(root().join(place).exists(), "{place} has moved, so the rules no longer find it");
    }
    check("raft, state, route and codecs are pure: see PURE and IMPURE here", |source, found| {
        impurities(source, &crates, found);
    });
}

fn use_glommio(source: &Source, found: &mut Found) {
    let Some(file) = source.path.strip_prefix("src/crates/env/src/") else {
        return source.find("glommio::", found);
    };
    for (number, path) in named(source) {
        let Some(item) = path.strip_prefix("glommio::") else { continue };
        let is_allowed = |(items, places): &(&str, &str)| {
            items.split(' ').any(|it| format!("{item}::").starts_with(&format!("{it}::")))
                && places.split(' ').any(|place| file.starts_with(place))
        };
        if !GLOMMIO_USES.iter().any(is_allowed) {
            found.push((number, path));
        }
    }
}

fn read_clocks(source: &Source, found: &mut Found) {
    // TLS runs in nodes too. It reads only the wall clock, for the validity of certificates.
    let is_tls = source.path.contains("/tls/") && source.path.starts_with("src/crates/client/");
    let is_exempt = CLOCK_PLACES.iter().any(|place| source.path.starts_with(place))
        && (!is_tls || source.path.ends_with("/certificate.rs"));
    if is_exempt || !source.path.starts_with("src/") {
        return;
    }
    for (number, path) in named(source) {
        if CLOCKS.iter().any(|clock| format!("::{path}::").contains(&format!("::{clock}::"))) {
            found.push((number, path));
        }
    }
}

fn is_pure(path: &str) -> bool {
    let is_codec = path.starts_with("src/") && path.split(['/', '.', '_']).any(|part| part == "codec");
    is_codec || PURE.iter().any(|pure| path.starts_with(pure))
}

fn impurities(source: &Source, crates: &BTreeSet<String>, found: &mut Found) {
    if !is_pure(&source.path) {
        return;
    }
    for (number, path) in named(source) {
        let root = path.split("::").next().unwrap_or_default();
        let foreign = crates.contains(root) && !PURE_CRATES.contains(&root) && !root.starts_with("distribkv");
        let impure =
            IMPURE_PATHS.split(' ').any(|impure| format!("{path}::").starts_with(&format!("{impure}::")));
        if foreign || impure {
            found.push((number, path));
        }
    }
    for (number, line) in source.product() {
        found.extend(
            words(line).filter(|word| IMPURE_WORDS.contains(word)).map(|word| (number, word.to_owned())),
        );
    }
}

/// The names of the crates in the dependencies of a manifest, as they are written in code.
fn dependencies(manifest: &str) -> BTreeSet<String> {
    let mut section = "";
    let mut names = BTreeSet::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line.trim();
        } else if section.ends_with("dependencies]") && line.starts_with(char::is_alphabetic) {
            let name = line.split(['=', '.', ' ']).next().unwrap_or_default();
            names.insert(name.replace('-', "_"));
        }
    }
    names
}

#[test]
fn clocks_are_found() {
    let text = "use std::time::{Duration, Instant};\nfn a() {\n    let b = tokio::time::Instant::now();\n}\n";
    assert_eq!(lines_found("src/crates/shard/src/x.rs", text, read_clocks), [1, 3]);
    assert_eq!(lines_found("src/crates/env/src/x.rs", text, read_clocks), [0; 0]);
    assert_eq!(
        lines_found("src/crates/shard/src/x.rs", "use distribkv_env::Instant;\n", read_clocks),
        [0; 0]
    );
}

#[test]
fn impurities_are_found() {
    let crates = dependencies(
        "[dependencies]\ntokio = 1\nbytes.workspace = true\nfutures-lite = \"2\"\n[lib]\nx = 1\n",
    );
    assert_eq!(crates.iter().collect::<Vec<_>>(), ["bytes", "futures_lite", "tokio"]);
    let text = r"use bytes::Bytes;
use std::{fmt, fs::File};
async fn a() {}
fn b() -> futures_lite::X {}
use std::collections::HashMap;
use std::time::{Duration, Instant};
#[cfg(test)]
use tokio::x;
";
    let find = |source: &Source, found: &mut Found| impurities(source, &crates, found);
    assert_eq!(lines_found("src/crates/raft/src/x.rs", text, find), [2, 4, 6, 3, 5]);
    assert_eq!(lines_found("src/crates/log/src/codec.rs", text, find), [2, 4, 6, 3, 5]);
    assert_eq!(lines_found("src/crates/log/src/x.rs", text, find), [0; 0]);
}
