//! The plans for a table of directories and settings equal what a released program has done with them.
//! `tests/fixtures/starts/record.py` has recorded that. No other node answers.

use std::fs;
use std::path::{Path, PathBuf};

use distribkv::host::join::Unanswered;
use distribkv::host::start::answers::{Answers, Step};
use distribkv::host::start::directory::Directory;
use distribkv::host::start::founding::origin_of;
use distribkv::host::start::plan::{Plan, plan};
use distribkv::host::start::settings::{Sources, split_flags, variables};
use distribkv::inspect::{DirFiles, Severity, verify};
use distribkv_log::{LostDirectory, RecoveredAt};

const SETTINGS: &str = include_str!("../fixtures/starts/settings.txt");
const OUTCOMES: &str = include_str!("../fixtures/starts/outcomes.txt");

/// A directory that no start can use is now refused first. The release blamed the settings, or waited.
const REFUSED_FIRST: [(&str, &str, &str); 4] = [
    ("b-without-settings", "join join-moved a b-token b-alone b-existing-alone unlisted", "exit 17"),
    ("identity-damaged", "second-forced unlisted", "exit 17"),
    ("identity-lost", "join join-moved b-existing b-existing-alone unlisted", "exit 17"),
    ("two-stores", "a", "exit 15"),
];

fn words_of(name: &str) -> Vec<String> {
    let line = SETTINGS.lines().find(|line| line.split(' ').next() == Some(name)).expect(name);
    let expand = |word: &str| match word.split_once('$') {
        Some(("", name)) => words_of(name),
        Some((before, name)) => vec![format!("{before}{}", words_of(name)[0])],
        None => vec![word.to_owned()],
    };
    line.split_whitespace().skip(1).filter(|word| *word != "=").flat_map(expand).collect()
}

/// The plan of a start, or `None` for invalid settings.
fn plan_of(dir: &Path, settings: &str) -> Option<Plan> {
    let (environment, flags): (Vec<_>, Vec<_>) =
        words_of(settings).into_iter().partition(|it| it.starts_with("ETCD_"));
    let pairs = environment.iter().filter_map(|pair| pair.split_once('='));
    let variables = variables(pairs.map(|(name, value)| (name.into(), value.into())));
    let line = flags.iter().map(Into::into).chain(["--data-dir".into(), dir.into()]);
    let mut sources = Sources::read(variables, split_flags(line.collect()).1).ok()?;
    let mut given = sources.merge(sources.has_member_variables()).ok()?;
    let recovers = flags.iter().any(|flag| flag == "--recover");
    given.recovery = recovers.then_some(LostDirectory { at: RecoveredAt(1), cluster: None });
    let (directory, mut answers) = (Directory::peek(&Directory::store_of(&given), None), Answers::default());
    let silence = || Err(Unanswered { reasons: "no answer".into() });
    loop {
        match plan(&given, &directory, &answers) {
            Plan { step: Step::Ask(all), .. } => {
                answers.invitations.extend(all.into_iter().map(|it| (it, silence())))
            }
            Plan { step: Step::Resolve(all), .. } => {
                answers.resolved.extend(all.into_iter().map(|it| (it.clone(), vec![it])))
            }
            plan => return Some(plan),
        }
    }
}

fn outcome_of(dir: &Path, settings: &str) -> String {
    let Some(Plan { step, setup }) = plan_of(dir, settings) else { return "exit 2".into() };
    match step {
        Step::Refuse(refusal) => format!("exit {}", refusal.code),
        Step::Wait(_) => "wait".into(),
        _ => {
            let (settings, store) = (&setup.settings, setup.settings.data_dir());
            let store = if store == dir { "." } else { "./member" };
            format!("node {} of {} in {store}", settings.node.id, origin_of(&settings.cluster))
        }
    }
}

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/starts/directories").join(name)
}

#[test]
fn every_plan_has_the_recorded_exit_code_or_cluster() {
    let mut differences = Vec::new();
    for line in OUTCOMES.lines() {
        let words: Vec<_> = line.split_whitespace().collect();
        let outcome = outcome_of(&fixture(words[0]), words[1]);
        let changed = REFUSED_FIRST
            .iter()
            .find(|(dir, all, _)| *dir == words[0] && all.split(' ').any(|it| it == words[1]));
        if outcome != changed.map_or(words[2..].join(" "), |(.., outcome)| outcome.to_string()) {
            differences.push(format!("{line}; planned: {outcome}"));
        }
    }
    assert!(OUTCOMES.lines().count() > 300 && differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn a_lost_founding_is_named_as_damage_if_the_settings_lack_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (source, store) = (fixture("converted/member"), dir.path().join("member"));
    fs::create_dir_all(store.join("snap")).expect("it is writable");
    for name in ["identity-a", "identity-b", "snap/db"] {
        fs::copy(source.join(name), store.join(name)).expect("it is writable");
    }
    let findings = verify(&DirFiles::new(&store)).expect("it is readable").findings;
    assert!(
        findings.iter().any(|it| it.file == "founding-a" && it.severity == Severity::Fatal),
        "{findings:?}"
    );
    let Some(Plan { step: Step::Refuse(refusal), .. }) = plan_of(dir.path(), "b") else {
        panic!("no refusal")
    };
    assert!(refusal.code == 17 && refusal.text.contains("founding-a and founding-b"), "{refusal:?}");
}

#[test]
fn a_survivor_needs_no_list_of_members() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for name in ["identity-a", "identity-b"] {
        fs::copy(fixture("b-with-catalog/member").join(name), dir.path().join(name)).expect("it is writable");
    }
    assert_eq!(outcome_of(dir.path(), "b"), "exit 17");
    assert!(matches!(plan_of(dir.path(), "b-forced"), Some(Plan { step: Step::Restore, .. })));
}
