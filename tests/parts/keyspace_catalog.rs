//! The keyspaces in the catalog: random sequences of changes, refusals, limits and the format.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use distribkv_base::ids::{ClusterId, ShardId};
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::KeyspaceChange::{
    Closed, Create, Delete, ForgetDomains, SetDomain, Stage, Switch, Unstage, Update,
};
use distribkv_cluster::members::{
    CATALOG_BYTES_MAX, Catalog, KEYSPACES_MAX, KeptHistory, KeyspaceChange, KeyspaceRefusal as Refusal,
    Keyspaces, NewGroup, SettingsChange, keyspace_number,
};
use distribkv_log::metadata::two_copy_file::{self, TwoCopyKind};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

const SHARDS: u32 = 8;

fn founding(nodes: u32) -> Catalog {
    let peers = (1..=nodes).map(|id| format!("n{id}.example:{id}")).collect();
    Catalog::founding(ClusterId(1), &Cluster { peers, shards: SHARDS, ..Cluster::default() })
}

fn new(id: u64, port: Option<u16>) -> NewGroup {
    NewGroup { request: id, id, settings: SettingsChange { port: Some(port), ..SettingsChange::default() } }
}

fn stage(id: u64) -> KeyspaceChange {
    Stage { new: new(id, None), revision: 7, may_replace: true }
}

/// The keyspace `a` with port 100 and group 10, and `b` with the staged group 11.
fn two_keyspaces() -> Catalog {
    let first = founding(3).changed_keyspace("a", &Create(new(1, Some(100))));
    first.and_then(|it| it.changed_keyspace("b", &stage(2))).expect("free names")
}

fn edited(catalog: &Catalog, edit: impl FnOnce(&mut Value)) -> Option<Catalog> {
    let mut json = serde_json::from_slice(&catalog.encode()).expect("it is JSON");
    edit(&mut json);
    Catalog::decode(json.to_string().as_bytes())
}

fn groups(catalog: &Catalog) -> BTreeSet<ShardId> {
    catalog.keyspaces().groups().map(|(_, group)| group.id()).collect()
}

fn check_step(before: &Catalog, name: &str, change: &KeyspaceChange, after: &Catalog) {
    assert_eq!(after.changed_keyspace(name, change).as_ref(), Ok(after), "{change:?} is repeated");
    assert_eq!(Catalog::decode(&after.encode()).as_ref(), Some(after));
    assert_eq!(after.revision, before.revision + u64::from(before.keyspaces() != after.keyspaces()));
    assert_eq!(after.target(), before.target());
    assert!(!groups(after).into_iter().any(before.deleted_groups()), "an id is reused");
    assert!(groups(before).difference(&groups(after)).copied().all(after.deleted_groups()));
    for old in before.keyspaces().all() {
        let new = after.keyspaces().named(&old.name);
        assert!(old.name == name || new == Some(old));
        assert!(new.is_none_or(|new| new.id == old.id));
        if let Some(dropped) = old.group.as_ref().filter(|group| after.deleted_groups()(group.id())) {
            let is_forced = matches!(change, Switch { force: true, .. } | Delete { force: true, .. });
            assert!(is_forced || (old.closing.is_some() && *change == Closed(dropped.id())));
        }
    }
    let (mut numbers, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for keyspace in after.keyspaces().all() {
        let own: BTreeSet<_> = keyspace.groups().filter_map(|it| keyspace_number(it.id(), SHARDS)).collect();
        assert!(own.len() == 1 && own.iter().all(|number| *number < 3 && numbers.insert(*number)));
        assert!(keyspace.settings.port.is_none_or(|port| ports.insert(port)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 100, ..<_>::default() })]

    #[test]
    fn random_changes_keep_the_invariants(
        steps in prop::collection::vec((0..3usize, 0..9, 0..3usize, any::<bool>()), 80)
    ) {
        let mut catalog = founding(3).with_keyspaces_enabled();
        for (id, (name, kind, pick, force)) in (1..).zip(steps) {
            let (name, new) = (["a", "b", "c"][name], new(id, [None, Some(100), Some(101)][pick]));
            let own = catalog.keyspaces().named(name);
            let group = own.and_then(|it| it.groups().nth(pick)).map_or(ShardId(10), |it| it.id());
            let change = match kind {
                0 => Create(new),
                1 => Update(new.settings),
                2 | 3 => Stage { new, revision: id, may_replace: pick > 0 },
                4 => Unstage(group),
                5 | 6 => Switch { group, settings: new.settings, force },
                7 => Delete { id: own.filter(|_| pick > 0).map_or(1, |it| it.id), force },
                _ => Closed(group),
            };
            if let Ok(next) = catalog.changed_keyspace(name, &change) {
                check_step(&catalog, name, &change, &next);
                catalog = next;
            }
        }
    }
}

#[test]
fn each_refusal_names_its_reason() {
    let catalog = two_keyspaces().changed_keyspace("a", &Delete { id: 1, force: false }).expect("it exists");
    let (new_with, settings) = (|port| Create(new(3, port)), SettingsChange::default());
    let too_high = Stage { new: new(3, None), revision: u64::MAX, may_replace: false };
    for (name, change, refusal) in [
        ("A", new_with(None), Refusal::InvalidName),
        ("etcd", stage(3), Refusal::Reserved("etcd".into())),
        ("system", Delete { id: 1, force: true }, Refusal::Reserved("system".into())),
        ("b", new_with(None), Refusal::Exists("b".into())),
        ("c", Update(settings), Refusal::NotFound("c".into())),
        ("a", stage(3), Refusal::Closing { name: "a".into(), state: "deleting" }),
        ("b", Switch { group: ShardId(10), settings, force: true }, Refusal::NotStaged("b".into())),
        ("c", new_with(Some(100)), Refusal::PortInUse { port: 100, by: "keyspace a".into() }),
        ("c", new_with(Some(2)), Refusal::PortInUse { port: 2, by: "member 2".into() }),
        ("c", too_high, Refusal::RevisionTooHigh(u64::MAX)),
        ("a..b", SetDomain, Refusal::InvalidDomain),
        ("example", SetDomain, Refusal::DomainOfMember("n1.example".into())),
    ] {
        assert_eq!(catalog.changed_keyspace(name, &change), Err(refusal));
    }
}

#[test]
fn a_thousand_of_the_largest_entries_fit() {
    let (name, max) = (|number: u32| format!("{number:063}"), u64::MAX);
    let entry = |number: u32| {
        let founders: Vec<_> = (101..108).map(|node| (node, max)).collect();
        let id = 4_000_000_010 + number;
        let retention = KeptHistory::Revisions(max);
        json!({
            "id": max - u64::from(number),
            "name": name(number),
            "settings": {"port": 20_000 + number, "quota_bytes": max, "retention": retention,
                         "calls_per_second": max, "bytes_per_second": max, "weight": 10_000},
            "group": {"id": id, "start": 1u64 << 51, "request": max, "founders": founders},
        })
    };
    let catalog = edited(&founding(7).with_keyspaces_enabled(), |json| {
        json["keyspaces"]["next_group"] = 4_100_000_000u32.into();
        json["keyspaces"]["list"] = (1..KEYSPACES_MAX).map(entry).collect();
    });
    let full =
        catalog.expect("it is valid").changed_keyspace(&name(0), &Create(new(1, None))).expect("it fits");
    assert_eq!(full.changed_keyspace("more", &Create(new(2, None))), Err(Refusal::TooMany));
    let replacing = full.changed_keyspace(&name(5), &stage(2)).expect("a restore needs no further number");
    assert!(replacing.encode().len() < CATALOG_BYTES_MAX);
    assert!(Catalog::decode(&replacing.encode()) == Some(replacing));
}

#[test]
fn a_catalog_without_keyspaces_keeps_its_released_bytes() {
    let file = include_bytes!("../fixtures/directory-5/members-a");
    let released = two_copy_file::decode(file, TwoCopyKind::Members).expect("it is intact").payload;
    let catalog = Catalog::decode(released).expect("it is valid");
    assert_eq!(catalog.encode(), released);
    assert!(catalog.with_keyspaces_enabled().encode().starts_with(br#"{"format":2,"#));
}

#[test]
fn catalogs_with_and_without_rate_limits_keep_their_bytes() {
    let update = |catalog: &Catalog, calls: Option<u64>, bytes: Option<u64>| {
        let [calls_per_second, bytes_per_second] = [calls, bytes].map(|rate| rate.map(NonZeroU64::new));
        let change = SettingsChange { calls_per_second, bytes_per_second, ..SettingsChange::default() };
        catalog.changed_keyspace("a", &Update(change)).expect("it exists")
    };
    let [earlier, limited]: [&[u8]; 2] = [
        include_bytes!("../fuzz/corpus/manifest/keyspaces"),
        include_bytes!("../fuzz/corpus/manifest/rate-limits"),
    ];
    for bytes in [earlier, limited] {
        let catalog = Catalog::decode(bytes).expect("it is valid");
        assert_eq!(catalog.encode(), bytes);
        assert_eq!(
            Keyspaces::decode_list(&catalog.keyspaces().encode(), 2).as_ref(),
            Some(catalog.keyspaces())
        );
    }
    let both = update(&update(&two_keyspaces(), Some(5), None), None, Some(7));
    let settings = both.keyspaces().named("a").expect("it exists").settings;
    assert_eq!([settings.calls_per_second, settings.bytes_per_second], [5, 7].map(NonZeroU64::new));
    assert_eq!(update(&both, Some(0), Some(0)).keyspaces(), two_keyspaces().keyspaces());
}

#[test]
fn invalid_catalogs_are_refused() {
    assert_eq!(edited(&two_keyspaces(), |_| {}), Some(two_keyspaces()));
    for (path, field, value) in [
        ("", "format", json!(1)),
        ("", "format", json!(3)),
        ("/keyspaces", "next_group", json!(11)),
        ("/keyspaces/list/0", "id", json!(0)),
        ("/keyspaces/list/0", "id", json!(2)),
        ("/keyspaces/list/0", "name", json!("b")),
        ("/keyspaces/list/0", "name", json!("A")),
        ("/keyspaces/list/1", "name", json!("etcd")),
        ("/keyspaces/list/0", "group", json!(null)),
        ("/keyspaces/list/0/settings", "calls_per_second", json!(0)),
        ("/keyspaces/list/0/settings", "bytes_per_second", json!(-1)),
        ("/keyspaces/list/0", "closing", json!("switch")),
        ("/keyspaces/list/1", "closing", json!("delete")),
        ("/keyspaces/list/0/group", "id", json!(9)),
        ("/keyspaces/list/0/group", "id", json!(11)),
        ("/keyspaces/list/0/group", "founders", json!([])),
        ("/keyspaces/list/0/group", "founders", json!([[0, 1]])),
        ("/keyspaces/list/0/group", "founders", json!([[1, 1], [1, 2]])),
    ] {
        let edit = |json: &mut Value| json.pointer_mut(path).expect("it exists")[field] = value.clone();
        assert_eq!(edited(&two_keyspaces(), edit), None, "{path}/{field} is {value}");
    }
}

#[test]
fn a_former_domain_selects_until_it_is_forgotten() {
    let mut catalog = two_keyspaces();
    for domain in ["old.test", "new.test", ""] {
        catalog = catalog.changed_keyspace(domain, &SetDomain).expect("a valid domain");
        assert_eq!(catalog.keyspaces().selected_by("a.n1.old.test"), Some("a"));
        assert_eq!(catalog.keyspaces().selected_by("a.test"), None);
        assert_eq!(catalog.changed_keyspace(domain, &SetDomain).as_ref(), Ok(&catalog));
    }
    catalog = catalog.changed_keyspace("new.test", &SetDomain).expect("a valid domain");
    catalog = catalog.changed_keyspace("", &ForgetDomains).expect("it is never refused");
    assert_eq!(
        ["a.old.test", "a.new.test"].map(|host| catalog.keyspaces().selected_by(host)),
        [None, Some("a")]
    );
}

#[test]
fn a_catalog_replaces_its_copy_without_rate_limits_or_weights() {
    let stripped = two_keyspaces();
    for setting in ["calls_per_second", "bytes_per_second", "weight"] {
        let whole = edited(&stripped, |json| json["keyspaces"]["list"][0]["settings"][setting] = json!(5));
        let whole = whole.expect("a valid setting");
        assert!(stripped.is_replaced_by(&whole), "{setting}");
        assert!(!whole.is_replaced_by(&stripped) && !whole.is_replaced_by(&whole), "{setting}");
    }
}
