//! Mistakes of an operator: stray nodes, copied directories, wrong addresses, and a wipe during the founding.

use std::time::Duration;

use distribkv_cluster::members::Change;
use sim::cluster::Presence;
use sim::disk::{Crash, Stall};
use sim::marks::Mark;
use sim::old_copy::OldCopy;
use sim::scenario::Scenario;
use sim::strays::{Past, Strays};

use crate::members::{A, B, C, D, add, change, serves};

const SECOND: Duration = Duration::from_secs(1);

fn begin(story: &Scenario) {
    [A, B, C].into_iter().for_each(|node| story.cluster.boot(node));
    story.wait(|story| story.leader().is_some());
    story.pass(SECOND);
}

fn three_nodes() -> Scenario {
    let story = Scenario::with_spares(3, 1, None, |_| {});
    story.cluster.expect_mistakes();
    begin(&story);
    story
}

/// Lets strays visit a cluster. Returns the harm that they did.
fn visit(
    past: Past,
    is_activated: bool,
    planted: Option<&str>,
    start: fn(&mut Strays),
) -> Result<(), String> {
    let story = Scenario::with_spares(3, 1, planted, |_| {});
    let mut strays = Strays::found(&story.world, &story.cluster, past);
    begin(&story);
    story.pass(SECOND);
    if is_activated {
        assert_eq!(change(&story, add(D)), Ok(()));
    }
    start(&mut strays);
    story.pass(SECOND);
    strays.check()?;
    strays.leave();
    story.pass(SECOND);
    story.cluster.check_invariants().map_err(|violation| violation.to_string())?;
    assert_eq!([A, B, C].map(|node| serves(&story, node)), [true; 3]);
    Ok(())
}

/// The strays harm a cluster only with the planted bug, and then with this violation.
fn detects(planted: &str, violation: &str, past: Past, start: fn(&mut Strays)) {
    for lacks_instance in [false, true] {
        let past = Past { lacks_instance, ..past };
        assert_eq!(visit(past, false, None, start), Ok(()), "{past:?}");
        assert_eq!(visit(past, true, None, start), Ok(()), "{past:?}, in an activated cluster");
    }
    let harm = visit(past, false, Some(planted), start).expect_err(planted);
    assert!(harm.contains(violation), "{harm}");
}

fn at_two_addresses(strays: &mut Strays) {
    strays.start_in_place(B);
    strays.start_in_place(C);
}

#[test]
fn the_catalog_of_an_earlier_cluster_is_not_adopted() {
    let past = Past { is_activated: true, lacks_instance: true, ..Past::default() };
    detects("StrayCatalogAdopted", "IntactNodeRefused", past, |strays| strays.start_in_place(D));
    detects("StrayCatalogAdopted", "IntactNodeRefused", past, at_two_addresses);
}

#[test]
fn strays_at_the_addresses_of_both_peers_do_not_end_a_node() {
    for (has_other_name, lacks_instance) in [(false, false), (true, false), (false, true)] {
        let past = Past { has_other_name, lacks_instance, ..Past::default() };
        detects("StrayRefusalCounted", "IntactNodeRefused", past, at_two_addresses);
    }
}

#[test]
fn a_recovered_stray_does_not_replace_a_founder() {
    let past = Past { has_recovered: true, lacks_instance: true, ..Past::default() };
    detects("StrayRecoveryRecorded", "WrongWelcome", past, |strays| strays.start_elsewhere(C));
    detects("StrayRecoveryRecorded", "WrongWelcome", past, |strays| strays.start_in_place(C));
}

/// The greeting of its hello is checked without a catalog, and the hello is judged with one.
#[test]
fn a_recovered_stray_is_held_back_while_the_first_catalog_is_stored() {
    let story = Scenario::with_spares(3, 1, None, |_| {});
    let past = Past { has_recovered: true, lacks_instance: true, ..Past::default() };
    let strays = Strays::found(&story.world, &story.cluster, past);
    begin(&story);
    story.pass(SECOND);
    strays.start_elsewhere(C);
    story.cluster.machine(B).disk().stall(Stall::Writes);
    drop(story.cluster.change_members(A.into(), Some(add(D)), 2 * SECOND));
    story.pass(2 * SECOND);
    story.cluster.machine(B).disk().stall(Stall::Nothing);
    story.pass(SECOND);
    assert_eq!((strays.check(), story.cluster.check_invariants()), (Ok(()), Ok(())));
    assert!(story.cluster.marks().count(Mark::RecoveredStrayBehindCatalog) > 0);
}

#[test]
fn a_new_member_does_not_start_on_the_directory_of_another() {
    let story = three_nodes();
    let without_catalog = OldCopy::of(&story.cluster, B);
    assert_eq!(change(&story, add(D)), Ok(()));
    story.pass(SECOND);
    for copy in [without_catalog, OldCopy::of(&story.cluster, B)] {
        copy.put_on(&story.cluster, D);
        story.boot(D.0);
        assert_eq!((story.exit_code(D.0), story.cluster.check_invariants()), (Some(15), Ok(())));
        assert!(serves(&story, B));
    }
}

#[test]
fn a_member_is_reached_after_a_mistyped_update_and_after_a_move() {
    let story = three_nodes();
    for (listed, actual, is_reached) in
        [("typo:1", "node-3:1", true), ("typo:2", "new:1", false), ("new:1", "new:1", true)]
    {
        assert_eq!(change(&story, Change::Update(C, vec![listed.into()])), Ok(()));
        story.cluster.restart_at(C, actual.into());
        story.pass(2 * SECOND);
        assert_eq!(story.cluster.is_healthy(C), is_reached, "listed at {listed}, running at {actual}");
    }
    assert_eq!(story.cluster.check_invariants(), Ok(()));
}

#[test]
fn a_node_joins_after_a_mistyped_update_of_its_address_and_a_move_of_its_contact() {
    let story = Scenario::with_spares(1, 1, None, |_| {});
    story.boot(A.0);
    for next in [add(B), Change::Update(B, vec!["typo:1".into()]), Change::Update(A, vec!["new:1".into()])] {
        assert_eq!(change(&story, next), Ok(()));
    }
    story.cluster.crash(A, Crash::Process);
    story.cluster.set_presence(B, Presence::Member);
    story.boot(B.0);
    story.cluster.restart_at(A, "new:1".into());
    story.wait(|story| story.cluster.is_up(B));
    for mark in [Mark::JoinerAddressChanged, Mark::ContactMovedDuringJoin] {
        assert!(story.cluster.marks().count(mark) > 0, "{mark:?}");
    }
}

#[test]
fn only_a_removed_node_welcomes_an_old_copy() {
    let story = three_nodes();
    assert_eq!(change(&story, add(D)), Ok(()));
    story.cluster.set_presence(D, Presence::Member);
    story.boot(D.0);
    let copy = OldCopy::of(&story.cluster, C);
    story.cluster.partition(&[D], &[A, B, C]);
    story.cluster.crash(C, Crash::Process);
    story.boot(C.0);
    assert_eq!(change(&story, Change::Remove(D)), Ok(()));
    story.cluster.set_presence(D, Presence::Removed);
    copy.put_back(&story.cluster);
    story.cluster.expect_refusal_of_old_copy(C);
    story.cluster.heal_network();
    story.cluster.partition(&[C, D], &[A, B]);
    story.boot(C.0);
    assert!(story.cluster.marks().count(Mark::RemovedNodeWelcomesOldCopy) > 0);
    story.cluster.heal_network();
    story.wait(|story| story.cluster.marks().count(Mark::OldCopyRefused) > 0);
    assert_eq!(story.cluster.check_invariants(), Ok(()));
}

#[test]
fn a_founder_is_recovered_although_another_has_never_started() {
    for is_recovered_first in [true, false] {
        let story = Scenario::prepared(3, None);
        story.boot(A.0);
        story.boot(B.0);
        story.cluster.crash(B, Crash::Power);
        story.cluster.replace_data_dir(B);
        story.boot(B.0);
        assert_eq!(story.exit_code(B.0), Some(20));
        if is_recovered_first {
            story.cluster.boot_to_recover(B);
            story.pass(SECOND);
            story.boot(C.0);
        } else {
            story.boot(C.0);
            story.cluster.boot_to_recover(B);
        }
        story.wait(|story| story.leader().is_some());
        assert!(serves(&story, B));
        story.wait(|story| [A, B, C].into_iter().all(|node| story.cluster.is_whole(node)));
    }
}

/// The names of B and C lead to strays, while the real nodes run and reach A.
#[test]
fn strays_behind_stale_names_do_not_end_a_node() {
    let story = Scenario::prepared(3, None);
    let mut strays = Strays::found(&story.world, &story.cluster, Past::default());
    begin(&story);
    at_two_addresses(&mut strays);
    for ms in 0..40 {
        story.pass(Duration::from_millis(200 + ms));
        [B, C].into_iter().for_each(|node| story.cluster.restart_at(node, format!("hidden-{node}:1")));
    }
    assert_eq!(story.cluster.check_invariants(), Ok(()));
}
