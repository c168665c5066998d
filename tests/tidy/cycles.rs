//! The rule against import cycles between the files of the libraries and of kvctl.
//!
//! A file depends on the files that it names with a `crate::`, `super::` or `self::` path outside tests.
//! Paths between a module and its own submodules do not count, because a parent re-exports their items.

use std::collections::{BTreeMap, BTreeSet};

use crate::paths::{Module, absolute, module_of, named};
use crate::rust_sources;
use crate::source::Source;

/// The maximum number of files that may depend on each other, directly or indirectly.
const CYCLE_FILES_MAX: usize = 2;

/// The direct dependencies of each file.
type Graph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

#[test]
fn import_cycles_are_small() {
    let sources = rust_sources();
    let graph = graph_of(&sources);
    let imports = graph.values().flatten().count();
    assert!(imports > 100, "only {imports} imports were found");
    let cycles = large_cycles(&graph);
    assert!(
        cycles.is_empty(),
        "these files import each other; move the shared items into a file of their own: {cycles:#?}"
    );
}

fn graph_of(sources: &[Source]) -> Graph<'_> {
    let files: BTreeMap<Module<'_>, &Source> =
        sources.iter().filter_map(|source| Some((module_of(source)?, source))).collect();
    let mut graph = Graph::new();
    for (from, source) in &files {
        let imported = named(source).into_iter().filter_map(|(_, path)| {
            let item = absolute(from, &path)?;
            // Of the modules that contain the item, the innermost one sorts last.
            let (to, file) = files.iter().rfind(|(module, _)| item.starts_with(module))?;
            (!from.starts_with(to) && !to.starts_with(from)).then_some(file.path.as_str())
        });
        graph.insert(&source.path, imported.collect());
    }
    graph
}

/// The files that `start` depends on, directly or indirectly.
fn reachable<'a>(graph: &Graph<'a>, start: &'a str) -> BTreeSet<&'a str> {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(file) = pending.pop() {
        pending.extend(graph[file].iter().copied().filter(|to| seen.insert(*to)));
    }
    seen
}

/// The strongly connected components with more than [`CYCLE_FILES_MAX`] files.
fn large_cycles<'a>(graph: &Graph<'a>) -> BTreeSet<Vec<&'a str>> {
    let reaches: Graph<'a> = graph.keys().map(|file| (*file, reachable(graph, file))).collect();
    reaches
        .iter()
        .map(|(file, others)| {
            Vec::from_iter(others.iter().copied().filter(|other| reaches[other].contains(file)))
        })
        .filter(|cycle| cycle.len() > CYCLE_FILES_MAX)
        .collect()
}

#[test]
fn cycles_of_three_files_are_found() {
    let cycles_with = |text_of_c: &str| {
        let sources = [
            Source::of_rust("src/m/mod.rs", "pub use self::a::A;\n"),
            Source::of_rust("src/m/a.rs", "use crate::m::{b::B, d::D};\n"),
            Source::of_rust("src/m/b/mod.rs", "use super::c::C;\n"),
            Source::of_rust("src/m/c.rs", text_of_c),
            Source::of_rust("src/m/d.rs", "use std::fmt;\n"),
        ];
        Vec::from_iter(large_cycles(&graph_of(&sources)).iter().map(|cycle| cycle.join(" ")))
    };
    for text in
        ["use super::a::A;\n", "use crate::m::a as x;\n", "fn f() {\n    super::super::m::a::g();\n}\n"]
    {
        assert_eq!(cycles_with(text), ["src/m/a.rs src/m/b/mod.rs src/m/c.rs"], "{text}");
    }
    for text in [
        "use super::b::B;\n",
        "use super::A;\n",
        "use other::m::a::A;\n",
        "// use super::a::A;\n",
        "#[cfg(test)]\nmod tests {\n    use crate::m::a::A;\n}\n",
    ] {
        assert_eq!(cycles_with(text), [""; 0], "{text}");
    }
}
