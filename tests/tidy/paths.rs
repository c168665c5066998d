//! The paths that a file names, and the modules that they lead to.

use crate::source::Source;

/// The path of a module or an item. It starts with the crate: a folder in `src/crates`, or `distribkv`.
pub type Module<'a> = Vec<&'a str>;

/// The module of a file of a library. `None` for programs, tests and build scripts.
pub fn module_of(source: &Source) -> Option<Module<'_>> {
    let (name, file) = match source.path.strip_prefix("src/crates/") {
        Some(path) => path.split_once("/src/")?,
        None if source.path.starts_with("src/bin/") => return None,
        None => ("distribkv", source.path.strip_prefix("src/")?),
    };
    let parts = file.strip_suffix(".rs")?.split('/').filter(|part| !["mod", "lib"].contains(part));
    Some([name].into_iter().chain(parts).collect())
}

/// Makes a path absolute. `None` if it begins with neither `crate`, `super`, `self` nor an internal crate.
pub fn absolute<'a>(from: &[&'a str], path: &'a str) -> Option<Module<'a>> {
    if let Some(path) = path.strip_prefix("distribkv_") {
        return Some(path.split("::").collect());
    }
    path.split("::").next().filter(|first| ["crate", "super", "self"].contains(first))?;
    let mut module = from.to_vec();
    for part in path.split("::") {
        match part {
            "crate" => module.truncate(1),
            "super" => module.truncate(module.len().saturating_sub(1)),
            "self" => {}
            name => module.push(name),
        }
    }
    Some(module)
}

/// The line number and a path that is used there.
pub type Named = (usize, String);

/// Every path imported with `use` outside tests, with groups expanded.
fn imports(source: &Source) -> Vec<Named> {
    let mut imports = Vec::new();
    let mut lines = source.product();
    while let Some((number, line)) = lines.next() {
        let Some(start) = use_of(line) else { continue };
        let mut statement = start.to_owned();
        while !statement.contains(';') {
            let Some((_, more)) = lines.next() else { break };
            statement.push_str(more.trim());
        }
        let tree = statement.split(';').next().unwrap_or_default();
        let mut paths = Vec::new();
        expand("", tree.trim(), &mut paths);
        imports.extend(paths.into_iter().map(|path| (number, path)));
    }
    imports
}

/// The text after `use`, if the line begins an import.
fn use_of(line: &str) -> Option<&str> {
    let mut text = line.trim_start();
    if let Some(rest) = text.strip_prefix("pub") {
        text = rest.trim_start();
        if text.starts_with('(') {
            text = text.split_once(')')?.1.trim_start();
        }
    }
    text.strip_prefix("use ")
}

/// Expands the groups of an import: `a::{b, c::d}` becomes `a::b` and `a::c::d`.
fn expand(prefix: &str, tree: &str, paths: &mut Vec<String>) {
    let Some((before, group)) = tree.split_once('{') else {
        let path = tree.split(" as ").next().unwrap_or_default().trim();
        paths.push(format!("{prefix}{path}").trim_end_matches("::self").to_owned());
        return;
    };
    let inside = group.trim_end().trim_end_matches('}');
    // The trim also removes the closing braces of inner groups; add the missing ones again.
    let missing = inside.matches('{').count() - inside.matches('}').count();
    let inside = format!("{inside}{}", "}".repeat(missing));
    let (mut depth, mut start) = (0i32, 0);
    for (i, c) in inside.char_indices().chain([(inside.len(), ',')]) {
        depth += i32::from(c == '{') - i32::from(c == '}');
        if c == ',' && depth == 0 {
            let part = inside[start..i].trim();
            if !part.is_empty() {
                expand(&format!("{prefix}{}", before.trim()), part, paths);
            }
            start = i + 1;
        }
    }
}

/// Every path with `::` in code outside tests, apart from imports.
fn paths_in_code(source: &Source) -> Vec<Named> {
    let mut paths = Vec::new();
    for (number, line) in source.product() {
        for path in line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':') {
            if path.contains("::") {
                paths.push((number, path.trim_matches(':').to_owned()));
            }
        }
    }
    paths
}

/// All paths in code outside tests, imported or not.
pub fn named(source: &Source) -> Vec<Named> {
    let mut named = imports(source);
    named.extend(paths_in_code(source));
    named.sort();
    named.dedup();
    named
}

#[test]
fn groups_of_imports_are_expanded() {
    let text =
        "use a::{b, c::{d, e as f}, g::{self, h}};\npub(crate) use i::j;\nuse k::{\n    l,\n    m,\n};\n";
    let paths: Vec<String> =
        imports(&Source::of_rust("src/x.rs", text)).into_iter().map(|(_, path)| path).collect();
    assert_eq!(paths, ["a::b", "a::c::d", "a::c::e", "a::g", "a::g::h", "i::j", "k::l", "k::m"]);
}
