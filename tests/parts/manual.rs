//! The installed manual has working links and a complete table of contents. Its reference pages agree with
//! the code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use distribkv_cluster::config::Settings;
use distribkv_env::metrics::{Kind, Metric, keyspaces};

const ARCHIVER: &str = include_str!("../../src/crates/archive/src/archiver/metrics.rs");
const METRICS: &str = include_str!("../../tuning/metrics.md");
const SETTINGS: &str = include_str!("../../tuning/settings.md");
const UNIT: &str = include_str!("../../tuning/host/distribkv@.service");

#[test]
fn the_installed_manual_has_working_links_and_complete_contents() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let installer = concat!(env!("CARGO_MANIFEST_DIR"), "/tuning/host/install-manual.sh");
    let status = Command::new(installer).arg("the manual").current_dir(&dir).status();
    assert!(status.expect("the installer starts").success());

    let manual = dir.path().join("the manual");
    let pages = pages_below(&manual);
    let index =
        UNIT.lines().find_map(|line| line.strip_prefix("Documentation=file:/usr/share/doc/distribkv/"));
    assert!(pages.contains(&manual.join(index.expect("the unit names the manual"))));
    for page in &pages {
        assert_eq!(broken_links(page), [""; 0], "in {}", page.display());
    }
    let unlisted = unlisted_pages(&manual.join("tuning/contents.md"), pages);
    assert!(unlisted.is_empty(), "tuning/contents.md lacks {unlisted:?}");
}

#[test]
fn a_page_that_the_contents_lack_is_found() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    fs::create_dir(dir.path().join("sub")).expect("the directory is created");
    for (name, text) in [("sub/contents.md", "[a](../a.md)"), ("a.md", "[a](sub/a.md)"), ("sub/a.md", "")] {
        fs::write(dir.path().join(name), text).expect("the page is written");
    }
    let unlisted = unlisted_pages(&dir.path().join("sub/contents.md"), pages_below(dir.path()));
    assert_eq!(unlisted, [dir.path().join("sub/a.md")]);
}

#[test]
fn missing_files_and_headings_are_found() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let page = dir.path().join("a.md");
    let text = "# With `--id`\n```\n# code\n```\n[1](a.md#with---id) [2](#code) ![3](b.png) [4](https://c)";
    fs::write(&page, text).expect("the page is written");
    assert_eq!(broken_links(&page), ["#code", "b.png"]);
}

#[test]
fn every_metric_is_listed_with_its_labels_and_type() {
    let mut listed = BTreeSet::new();
    for (name, meaning) in entries(METRICS) {
        listed.insert((name.to_owned(), meaning.starts_with("histogram")));
    }
    for metric in Metric::ALL {
        let name = match metric.labels() {
            [] => metric.name().to_owned(),
            labels => format!("{}{{{}}}", metric.name(), labels.join(",")),
        };
        let entry = (name, matches!(metric.kind(), Kind::Histogram { .. }));
        assert!(listed.remove(&entry), "metrics.md lacks (name, is a histogram): {entry:?}");
    }
    let of_keyspaces = keyspaces::encode(&BTreeMap::new());
    for (name, _) in of_keyspaces.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
        assert!(listed.remove(&(format!("{name}{{keyspace}}"), false)), "metrics.md lacks {name}");
    }
    // A program cannot be imported, so the names come from the rows of the table in its source.
    for (name, _) in ARCHIVER.lines().filter_map(|line| line.trim().strip_prefix("(\"")?.split_once('"')) {
        assert!(listed.remove(&(format!("distribkv_archive_{name}"), false)), "metrics.md lacks {name}");
    }
    assert!(listed.is_empty(), "metrics.md has unknown metrics: {listed:?}");
}

#[test]
fn every_setting_is_listed_with_its_default() {
    let (cluster, node) = SETTINGS.split_once("## Settings of a node").expect("a section for each table");
    for (table, section) in [("cluster", cluster), ("node", node)] {
        // The error for an unknown key quotes that key, and then all known ones.
        let error = toml::from_str::<Settings>(&format!("{table}.unknown = 0")).expect_err("an unknown key");
        let mut missing: BTreeSet<_> = quoted(error.message()).skip(1).collect();
        for (name, default) in entries(section) {
            assert!(missing.remove(name), "settings.md has an unknown or repeated setting: {table}.{name}");
            if let Some(value) = toml_value(default) {
                let line = format!("{table}.{name} = {value}");
                assert!(toml::from_str(&line) == Ok(Settings::default()), "not the default: {line}");
            }
        }
        assert!(missing.is_empty(), "settings.md lacks these keys of [{table}]: {missing:?}");
    }
}

/// A default in TOML, or `None` if the cell describes it in words.
fn toml_value(cell: &str) -> Option<String> {
    for (unit, shift) in [(" KiB", 10), (" MiB", 20), (" GiB", 30)] {
        if let Some(number) = cell.strip_suffix(unit) {
            return Some((number.parse::<u64>().expect("a whole number") << shift).to_string());
        }
    }
    Some(cell.strip_prefix('`')?.strip_suffix('`')?.to_owned())
}

/// Each name in the first column of a page's tables, with the second cell of its row.
fn entries(page: &str) -> Vec<(&str, &str)> {
    let mut entries = Vec::new();
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        entries.extend(quoted(cells[1]).map(|name| (name, cells[2])));
    }
    entries
}

/// The parts between backquotes.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

fn pages_below(dir: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(dir).expect("a readable directory") {
        let path = entry.expect("a readable entry").path();
        if path.is_dir() {
            pages.extend(pages_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages
}

/// A relative link.
struct Link {
    /// As written between the parentheses.
    text: String,
    target: PathBuf,
    anchor: String,
}

fn links(page: &Path) -> Vec<Link> {
    let mut links = Vec::new();
    for rest in prose(page).split("](").skip(1) {
        let (text, _) = rest.split_once(')').expect("a link ends with a parenthesis");
        if text.contains("://") {
            continue;
        }
        let (file, anchor) = text.split_once('#').unwrap_or((text, ""));
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        links.push(Link { text: text.to_owned(), target, anchor: anchor.to_owned() });
    }
    links
}

/// The links of a page whose file or heading does not exist.
fn broken_links(page: &Path) -> Vec<String> {
    let mut broken = Vec::new();
    for Link { text, target, anchor } in links(page) {
        let works = target.exists() && (anchor.is_empty() || anchors(&target).contains(&anchor));
        if !works {
            broken.push(text);
        }
    }
    broken
}

/// The other pages to which `contents` has no link.
fn unlisted_pages(contents: &Path, mut pages: Vec<PathBuf>) -> Vec<PathBuf> {
    let resolve = |path: &Path| path.canonicalize().expect("an existing file");
    let listed: BTreeSet<_> = links(contents).iter().map(|link| resolve(&link.target)).collect();
    pages.retain(|page| page != contents && !listed.contains(&resolve(page)));
    pages
}

/// The anchors that GitHub gives to the headings of a page.
fn anchors(page: &Path) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).lines().filter(|line| line.starts_with('#')) {
        let mut anchor = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        anchors.insert(anchor);
    }
    anchors
}

/// A page without its code blocks.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).expect("a readable page").split("```").step_by(2).collect()
}
