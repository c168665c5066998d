//! Finds the addresses at which `promote` and `unfence` can see whether the source's members still run.
//!
//! A closed port shows that a member has stopped only if that was its own port. An address of `SOURCE` may be
//! a forward or a proxy, and an advertised one may belong to another network, or be the loopback of a pod. So
//! the advertised addresses are probed while the source is known to run.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use distribkv_client::wire::etcdserverpb::Member;
use distribkv_state::mvcc::Mirror;

use super::fault::MirrorFault;
use super::pair::Pair;
use super::ports::{Port, Probed, probe_all, sockets_of};
use super::recorded::{Members, Recorded, Visible, addresses_in};
use super::remote::Remote;
use super::source::{PROBE_TIMEOUT, Source, members_at};

/// The text for the mirror's record. `run` also follows a source that does not list its members.
pub async fn describe_source(pair: &Pair<'_>, mirror: &Mirror) -> String {
    let members = survey(pair).await.unwrap_or_else(|_| Recorded::of(mirror).members);
    Recorded { arguments: &pair.address, members }.to_string()
}

pub async fn survey(pair: &Pair<'_>) -> Result<Members, MirrorFault> {
    let listed = list(&pair.source).await?;
    let (answering, probes, of_target) = tokio::join!(
        answering_ids(&pair.source),
        probe_all(listed.iter().flat_map(addresses_of)),
        sockets_of_target(pair.target)
    );
    let mut members = classify(&listed, &answering?, probes, &of_target);
    members.clients.extend(pair.source.clerk.endpoints().iter().cloned());
    // A fenced keyspace renews no leases, so it may keep running unseen.
    if pair.source.remote.is_some() {
        members.peers.clear();
        members.visible = Some(Visible::Everywhere);
    }
    Ok(members)
}

fn classify(
    listed: &[Member],
    answering: &[u64],
    mut probes: Vec<Probed>,
    of_target: &[SocketAddr],
) -> Members {
    let clients: BTreeSet<_> = listed.iter().flat_map(clients_of).collect();
    let is_open = |it: &Probed| it.port == Port::Open && !it.is_among(of_target);
    // A forward often has the number of the client port, so only a peer port shows a member on this host.
    let is_local = probes.iter().any(|it| it.is_loopback() && is_open(it) && !clients.contains(&it.address));
    probes.retain(|it| is_local || !it.is_loopback());
    // A firewall often hides the peer ports.
    probes.retain(|it| clients.contains(&it.address) || is_open(it));
    let is_visible = |member: &Member| {
        let mut own = probes.iter().filter(|it| is_own(listed, member, &it.address));
        // A member without a name has never started.
        member.name.is_empty() || own.any(|it| is_open(it) || !answering.contains(&member.id))
    };
    let visible = if !probes.iter().any(is_open) || !listed.iter().all(is_visible) {
        Visible::Nowhere
    } else if is_local {
        Visible::only_here()
    } else {
        Visible::Everywhere
    };
    let (clients, peers) = probes.into_iter().map(|it| it.address).partition(|it| clients.contains(it));
    Members { clients, peers, visible: Some(visible) }
}

/// A member that may still run, and that a closed address of `SOURCE` may have been a forward to.
pub async fn behind_forward(
    source: &Source,
    closed: &Probed,
    recorded: &Members,
) -> Result<Option<String>, MirrorFault> {
    let listed = list(source).await?;
    let (answering, probes) =
        tokio::join!(answering_ids(source), probe_all(listed.iter().flat_map(addresses_of)));
    let member = maybe_running(&listed, &answering?, &probes, closed, recorded);
    Ok(member.map(|it| format!("{:x} ({})", it.id, clients_of(it).join(", "))))
}

/// A member that does not answer has stopped only if the ports at which it was seen refuse connections.
fn maybe_running<'a>(
    listed: &'a [Member],
    answering: &[u64],
    probes: &[Probed],
    closed: &Probed,
    recorded: &Members,
) -> Option<&'a Member> {
    let are_visible = recorded.are_visible_here();
    let own_ports = |member: &Member| -> Vec<_> {
        let was_seen = |address| recorded.clients.contains(address) || recorded.peers.contains(address);
        let seen = probes.iter().filter(|it| are_visible && was_seen(&it.address));
        seen.filter(|it| is_own(listed, member, &it.address)).collect()
    };
    let has_stopped = |member: &Member| {
        let ports = own_ports(member);
        !ports.is_empty() && ports.iter().all(|it| it.port == Port::Closed)
    };
    // The port of one member leads to no other.
    let owner = listed.iter().find(|member| own_ports(member).iter().any(|it| it.is_among(&closed.sockets)));
    let candidates = owner.map_or(listed, std::slice::from_ref);
    let mut voters = candidates.iter().filter(|it| !it.is_learner && !it.name.is_empty());
    voters.find(|it| !answering.contains(&it.id) && !has_stopped(it))
}

/// An address that several members advertise is a load balancer.
fn is_own(listed: &[Member], member: &Member, address: &str) -> bool {
    let owners = listed.iter().filter(|it| addresses_of(it).iter().any(|other| other == address));
    owners.map(|it| it.id).eq([member.id])
}

/// The target may take over the addresses of the source. If it lists none, a promotion only refuses more.
pub async fn sockets_of_target(target: &Remote) -> Vec<SocketAddr> {
    let list = target.clerk.with_timeout(PROBE_TIMEOUT).mirror_calls().members().await.unwrap_or_default();
    sockets_of(list.members.iter().flat_map(addresses_of).chain(target.clerk.endpoints().to_vec())).await
}

async fn list(source: &Source) -> Result<Vec<Member>, MirrorFault> {
    let list = source.calls.members().await.map_err(MirrorFault::Source)?;
    source.check_id(list.header.unwrap_or_default().cluster_id).map(|()| list.members)
}

async fn answering_ids(source: &Source) -> Result<Vec<u64>, MirrorFault> {
    let answers = members_at(&source.clerk, source.clerk.endpoints(), None).await?;
    Ok(answers.iter().map(|it| it.1.header.unwrap_or_default().member_id).collect())
}

fn clients_of(member: &Member) -> Vec<String> {
    addresses_in(&member.client_ur_ls.join(","))
}

fn addresses_of(member: &Member) -> Vec<String> {
    [clients_of(member), addresses_in(&member.peer_ur_ls.join(","))].concat()
}

#[cfg(test)]
mod tests {
    use super::Port::{Closed, Open, Silent};
    use super::*;

    #[test]
    fn a_load_balancer_shows_no_member() {
        let address = "balancer:2379".to_owned();
        let member = Member { name: "a".into(), client_ur_ls: vec![address.clone()], ..Member::default() };
        let members = [1, 2].map(|id| Member { id, ..member.clone() });
        let probes = vec![Probed { address, sockets: Vec::new(), port: Open }];
        assert_eq!(classify(&members, &[1], probes, &[]).visible, Some(Visible::Nowhere));
    }

    #[test]
    fn only_its_own_closed_ports_show_that_a_member_has_stopped() {
        let probed = |number: u16, port| {
            let socket = SocketAddr::from(([192, 0, 2, 1], number));
            Probed { address: socket.to_string(), sockets: vec![socket], port }
        };
        let listed = [1, 2].map(|id: u16| {
            let [client_ur_ls, peer_ur_ls] = [id, 10 + id].map(|it| vec![probed(it, Open).address]);
            Member { id: id.into(), name: "a".into(), client_ur_ls, peer_ur_ls, is_learner: false }
        });
        let probes = |[client, peer]: [Port; 2]| {
            vec![probed(1, Open), probed(11, Open), probed(2, client), probed(12, peer)]
        };
        let (own, forward) = (2, 99);
        for (closed, answering, at_fence, now, expected) in [
            (forward, &[1][..], [Open, Open], [Closed, Closed], None),
            (forward, &[1], [Open, Silent], [Closed, Silent], None),
            (forward, &[1, 2], [Open, Open], [Open, Open], None),
            (forward, &[1], [Open, Open], [Open, Open], Some(2)),
            (forward, &[1], [Open, Open], [Silent, Silent], Some(2)),
            (forward, &[1], [Closed, Closed], [Closed, Closed], Some(2)),
            (forward, &[], [Open, Open], [Closed, Closed], Some(1)),
            (own, &[], [Open, Open], [Closed, Closed], None),
            (own, &[1], [Open, Open], [Closed, Open], Some(2)),
        ] {
            let recorded = classify(&listed, &[1, 2], probes(at_fence), &[]);
            let found = maybe_running(&listed, answering, &probes(now), &probed(closed, Closed), &recorded);
            assert_eq!(found.map(|it| it.id), expected, "{closed} {answering:?} {at_fence:?} {now:?}");
        }
    }

    #[test]
    fn a_member_is_visible_only_at_a_port_of_its_own() {
        for (host, ports, is_of_target, visible, peers) in [
            ("192.0.2.1", [Open, Silent], false, Visible::Everywhere, 0),
            ("192.0.2.1", [Closed, Open], false, Visible::Everywhere, 1),
            ("192.0.2.1", [Closed, Closed], false, Visible::Nowhere, 0),
            ("127.0.0.1", [Open, Open], false, Visible::only_here(), 1),
            ("127.0.0.1", [Open, Closed], false, Visible::Nowhere, 0),
            ("127.0.0.1", [Open, Open], true, Visible::Nowhere, 0),
        ] {
            let sockets = [2379, 2380].map(|port| SocketAddr::new(host.parse().expect(host), port));
            let [client_ur_ls, peer_ur_ls] = sockets.map(|it| vec![format!("http://{it}")]);
            let member = Member { id: 1, name: "a".into(), client_ur_ls, peer_ur_ls, is_learner: false };
            let probes = sockets.into_iter().zip(ports);
            let probes = probes.map(|(it, port)| Probed { address: it.to_string(), sockets: vec![it], port });
            let found =
                classify(&[member], &[1], probes.collect(), if is_of_target { &sockets } else { &[] });
            assert_eq!((found.visible, found.peers.len()), (Some(visible), peers), "{host} {ports:?}");
        }
    }
}
