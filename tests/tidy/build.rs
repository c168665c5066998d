//! Rules for the manifests: the README's commands compile each crate once, and run every test program.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;

use crate::{read, root};

/// Small crates that only loadgen's histograms use there, so that no common crate depends on their features.
const COMPILED_TWICE: [&str; 2] = ["byteorder", "nom"];

fn cargo(args: &str) -> String {
    let mut command = Command::new(env!("CARGO"));
    command.args(args.split(' ')).arg("--locked").current_dir(root());
    let output = command.output().expect("cargo runs this test");
    assert!(output.status.success(), "cargo {args}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("cargo prints UTF-8")
}

/// The name and version of each crate that a package needs, with its features.
fn crates_of(package: &str, edges: &str) -> BTreeSet<(String, String)> {
    let tree = cargo(&format!("tree -p {package} --edges {edges} --prefix none --format {{p}}|{{f}}|"));
    let pair = |line: &str| {
        let mut fields = line.split('|').map(str::to_owned);
        fields.next().zip(fields.next()).expect("the format has two fields")
    };
    tree.lines().map(pair).collect()
}

#[test]
fn the_installed_packages_have_equal_features() {
    // Build scripts and macros get features of their own, which would hide a difference in the programs.
    for edges in ["normal,no-proc-macro", "normal,build"] {
        let server = crates_of("distribkv", edges);
        let loadgen = crates_of("loadgen", edges);
        assert!(loadgen.iter().any(|(name, _)| name.starts_with("tonic ")), "{loadgen:?}");
        for (name, features) in loadgen.difference(&server) {
            let is_exempt = COMPILED_TWICE.iter().any(|exempt| name.split(' ').next() == Some(exempt));
            let wanted: Vec<_> = server.iter().filter(|(other, _)| other == name).collect();
            assert!(
                is_exempt || wanted.is_empty(),
                "loadgen has {name} with `{features}`, but distribkv has {wanted:?}: see loadgen/Cargo.toml"
            );
        }
    }
}

#[test]
fn the_second_tier_has_every_test_program_that_the_first_omits() {
    let metadata: Value =
        serde_json::from_str(&cargo("metadata --no-deps --format-version 1")).expect("JSON");
    let list = |value: &Value| value.as_array().cloned().expect("a list");
    assert_eq!(list(&metadata["workspace_default_members"]).len(), list(&metadata["packages"]).len());
    let omitted: BTreeSet<String> = list(&metadata["packages"])
        .iter()
        .flat_map(|package| list(&package["targets"]))
        .filter(|target| target["kind"][0] == "test" && target["test"] == false)
        .map(|target| target["name"].as_str().expect("a text").to_owned())
        .collect();
    for (file, start) in [("README.md", "$ cargo test --test "), (".ci/common.sh", "second_tier=(")] {
        let text = read(&root().join(file));
        let line = text.lines().find(|line| line.starts_with(start)).expect(start);
        let names = line.split("--test ").skip(1).filter_map(|rest| rest.split([' ', ')']).next());
        assert_eq!(names.map(str::to_owned).collect::<BTreeSet<_>>(), omitted, "{file}");
    }
}
