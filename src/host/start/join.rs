//! Decides as which member a node with an empty data directory joins a running cluster.

use distribkv_cluster::admission::Invitation;
use distribkv_cluster::members::Member;
use distribkv_log::LostDirectory;

use super::answers::{Answers, Decision, Step};
use super::setup::{Origin, Setup};
use crate::host::exit::{Exit, code};

pub(super) fn decide(setup: &mut Setup, answers: &Answers) -> Decision {
    let answer = answers.newest(&setup.contacts, None)?;
    if let Some(Invitation { catalog, .. }) = answer {
        let free = catalog.listed().filter(|it| !catalog.has_started(it) || it.is_at(&setup.own.address));
        setup.own.address = answers.spelling(&setup.own.address, free.flat_map(Member::addresses))?;
    }
    // Until the members change, these settings describe a cluster that was not restored.
    let is_as_founded =
        answer.is_some_and(|it| !it.catalog.is_activated() && it.catalog.cluster().0 == it.origin);
    let has_founders = setup.origin == Origin::Existing && setup.settings.cluster.peers.len() > 1;
    if has_founders && is_as_founded && setup.recovery.is_some() {
        return Ok(Step::Recover);
    }
    let address = setup.own.address.clone();
    let waiting = |reason: &str| format!("joining as {address}: {reason}");
    let Some(invitation @ Invitation { catalog, .. }) = answer else {
        let reasons: Vec<_> = answers.failures(&setup.contacts).map(|it| &*it.reasons).collect();
        return Ok(Step::Wait(waiting(&reasons.join("; "))));
    };
    let Some(id) = catalog.member_at(&address).map(|member| member.id) else {
        let reason =
            format!("no member has the address {address}: run `kvctl member add NAME --peer-urls {address}`");
        return Ok(Step::Wait(waiting(&reason)));
    };
    check_timeouts(setup, invitation)?;
    if setup.recovery.is_none() && invitation.has_started(id) {
        // A contact may not know the successor of this member yet.
        let reason = waiting(&format!("member {id} has this address, and has started"));
        if answers.waits_for(&reason) < answers.patience {
            return Ok(Step::Wait(reason));
        }
        let text = format!(
            "member {id} at {address} has started with another data directory than {}. This node can \
             join in its place after `kvctl member replace`",
            setup.settings.data_dir().display()
        );
        return Err(Exit::Message { code: code::LOST_STATE, text }.into());
    }
    setup.adopt(catalog.founding.clone(), id);
    setup.recovery = setup.recovery.map(|lost| LostDirectory { cluster: Some(catalog.cluster()), ..lost });
    Ok(Step::Join(Box::new(invitation.clone())))
}

fn check_timeouts(setup: &Setup, invitation: &Invitation) -> Result<(), Exit> {
    let Invitation { election_timeout_ms, heartbeat_ms, lease_reads, .. } = invitation;
    let own = &setup.settings.cluster;
    let has_timeouts = (own.election_timeout_ms, own.heartbeat_ms) == (*election_timeout_ms, *heartbeat_ms);
    let needs_timeouts = own.lease_reads || setup.recovery.is_some();
    if own.lease_reads == *lease_reads && (has_timeouts || !needs_timeouts) {
        return Ok(());
    }
    let text = format!(
        "the cluster has other settings: use the profile of its nodes, or --election-timeout-ms \
         {election_timeout_ms} --heartbeat-ms {heartbeat_ms} and lease_reads = {lease_reads}"
    );
    Err(Exit::Message { code: code::WRONG_CLUSTER, text })
}
