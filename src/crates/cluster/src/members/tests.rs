//! Tests of the catalog: each change and refusal, and random sequences of them.

use distribkv_base::ids::{ClusterId, DirectoryId, NodeId};
use distribkv_base::planted::Planted;
use distribkv_log::{PeerDirectory, RecoveredAt};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;
use crate::config::Cluster;

pub(super) fn founders(nodes: u32) -> Catalog {
    let peers = (1..=nodes).map(|id| format!("host:{id}")).collect();
    Catalog::founding(ClusterId(1), &Cluster { peers, ..Cluster::default() })
}

fn add(port: u32, is_learner: bool, replaces: Option<u32>) -> Change {
    let peer_urls = vec![format!("http://host:{port}")];
    Change::Add(Add { name: String::new(), peer_urls, is_learner, replaces: replaces.map(NodeId) })
}

fn start(port: u32, directory: u64, recovered_at: u64) -> Start {
    let directory =
        PeerDirectory { directory: DirectoryId(directory), recovered_at: RecoveredAt(recovered_at) };
    Start { name: None, address: format!("host:{port}"), client_urls: None, directory, port_offset: 0 }
}

fn report(settled: u64, ready: &[u32]) -> GroupReport {
    GroupReport { settled, ready: ready.iter().copied().map(NodeId).collect(), votes: None }
}

fn states(catalog: &Catalog) -> Vec<&'static str> {
    catalog.members.iter().map(|member| catalog.state_name(member)).collect()
}

#[test]
fn a_replacement_votes_before_the_old_member_is_removed() {
    let added = founders(3).changed(&add(4, false, Some(3)), &[]).expect("valid");
    assert_eq!(states(&added), ["voter", "voter", "voter", "unstarted"]);
    let all = [report(1, &[1, 2, 4]), report(1, &[1, 2, 4])];
    assert_eq!(added.advanced(&all, Planted::NONE), None, "it has not started");
    let started = added.started(NodeId(4), &start(4, 9, 0)).expect("it was unbound");
    assert_eq!(started.target(), added.target());
    assert_eq!(started.advanced(&[report(1, &[1, 2, 4]), report(1, &[1, 2])], Planted::NONE), None);
    let promoting = started.advanced(&all, Planted::NONE).expect("it has caught up");
    assert_eq!(states(&promoting), ["voter", "voter", "leaving", "promoting"]);
    assert_eq!(promoting.advanced(&[report(3, &[]), report(1, &[])], Planted::NONE), None);
    let cancelled =
        |ready| promoting.changed(&Change::Remove(NodeId(4)), &[report(1, ready)]).expect("valid");
    assert_eq!(states(&cancelled(&[1, 2, 3])), ["voter", "voter", "promoting", "leaving"]);
    assert_eq!(states(&cancelled(&[1, 2])), ["voter", "voter", "leaving", "leaving"]);
    let done = promoting.advanced(&[report(3, &[]), report(3, &[])], Planted::NONE).expect("settled");
    assert_eq!(states(&done), ["voter", "voter", "removed", "voter"]);
    let purged = done.purged().expect("one is removed");
    assert!(done.has_removed(NodeId(3)) && purged.has_removed(NodeId(3)) && !purged.has_removed(NodeId(5)));
}

#[test]
fn a_replacement_at_the_same_address_removes_first() {
    let next = founders(3).changed(&add(3, false, Some(3)), &[report(0, &[1, 2])]).expect("valid");
    assert_eq!(states(&next), ["voter", "voter", "leaving", "unstarted"]);
    assert_eq!(next.member_at("host:3").map(|member| member.id), Some(NodeId(4)));
    assert_eq!(founders(1).changed(&add(1, false, Some(1)), &[]), Err(ChangeError::LastVoter));
}

#[test]
fn refusals_name_their_reason() {
    let learner = founders(3).changed(&add(4, true, None), &[]).expect("valid");
    let refusal = |change| learner.changed(&change, &[report(1, &[1, 2])]).expect_err("refused");
    assert_eq!(
        refusal(Change::Remove(NodeId(2))),
        ChangeError::NoQuorum { quorum: 2, missing: vec![NodeId(3)] }
    );
    assert_eq!(refusal(Change::Remove(NodeId(9))), ChangeError::NotFound);
    assert_eq!(refusal(Change::Promote(NodeId(1))), ChangeError::NotLearner);
    assert_eq!(refusal(Change::Promote(NodeId(4))), ChangeError::NotInSync);
    assert_eq!(
        refusal(add(2, true, None)),
        ChangeError::UrlInUse { address: "host:2".into(), by: NodeId(2) }
    );
    for urls in [vec![], vec!["unix://x".to_owned()], vec!["host".into()], vec!["host:9".into(); 200]] {
        assert!(matches!(refusal(Change::Update(NodeId(1), urls)), ChangeError::InvalidUrls(_)));
    }
    assert_eq!(founders(7).changed(&add(8, false, None), &[]), Err(ChangeError::TooMany));
    assert!(founders(7).changed(&add(8, false, Some(1)), &[]).is_ok());
}

#[test]
fn only_a_later_recovery_takes_the_place_of_a_directory() {
    let added = founders(1).changed(&add(2, true, None), &[]).expect("valid");
    let bound = added.started(NodeId(2), &start(2, 9, 5)).expect("it was unbound");
    let binds = |directory, at| bound.started(NodeId(2), &start(2, directory, at)).is_some();
    assert_eq!([binds(9, 5), binds(8, 0), binds(8, 5), binds(8, 6)], [false, false, false, true]);
}

#[test]
fn the_old_address_is_kept_until_the_member_starts_at_the_new_one() {
    let update =
        |catalog: &Catalog, url: &str| catalog.changed(&Change::Update(NodeId(1), vec![url.into()]), &[]);
    let moved = update(&update(&founders(2), "typo:1").expect("valid"), "host:7").expect("valid");
    let addresses = |catalog: &Catalog| catalog.members[0].addresses().collect::<Vec<_>>();
    assert_eq!(addresses(&moved.started(NodeId(1), &start(1, 9, 0)).expect("unbound")), ["host:7", "host:1"]);
    assert_eq!(addresses(&moved.started(NodeId(1), &start(7, 9, 0)).expect("unbound")), ["host:7"]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn every_catalog_is_valid_and_each_target_has_its_own_revision(
        steps in prop::collection::vec((0..8, 1..12u32, any::<bool>()), 0..120),
    ) {
        let mut catalog = founders(3);
        for (kind, number, flag) in steps {
            let (id, ready) = (NodeId(number), catalog.members.iter().map(|it| it.id.0).collect::<Vec<_>>());
            let reports = [report(if flag { catalog.target().revision } else { 0 }, &ready)];
            let next = match kind {
                0 => catalog.changed(&add(number, flag, None), &reports).ok(),
                1 => catalog.changed(&add(number + u32::from(flag), false, Some(number)), &reports).ok(),
                2 => catalog.changed(&Change::Promote(id), &reports).ok(),
                3 => catalog.changed(&Change::Remove(id), &reports).ok(),
                4 => catalog.started(id, &start(number, 1, 0)),
                5 => catalog.purged(),
                _ => catalog.advanced(&reports, Planted::NONE),
            };
            let Some(next) = next.filter(|next| *next != catalog) else { continue };
            prop_assert_eq!(Catalog::decode(&next.encode()), Some(next.clone()));
            prop_assert!(next.revision == catalog.revision + 1);
            prop_assert!(next.target() == catalog.target() || next.target().revision == next.revision);
            catalog = next;
        }
    }

    #[test]
    fn a_changed_byte_gives_no_catalog_or_a_usable_one(at in any::<Index>(), byte in any::<u8>()) {
        let mut bytes = founders(3).changed(&add(4, true, None), &[]).expect("valid").encode();
        *at.get_mut(&mut bytes) = byte;
        if let Some(catalog) = Catalog::decode(&bytes) {
            prop_assert!(catalog.voters().count() > 0);
            prop_assert!(catalog.members.iter().all(|it| !it.address().is_empty()));
        }
    }
}
