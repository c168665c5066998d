//! Finds the addresses at which a promotion can see whether the members of the source still run.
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
    // An address that several members advertise is a load balancer.
    let owners = |address| listed.iter().filter(move |it| addresses_of(it).contains(address)).map(|it| it.id);
    let is_visible = |member: &Member| {
        let mut own = probes.iter().filter(|it| owners(&it.address).eq([member.id]));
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

/// An address of a running member that a closed address of `SOURCE` may have been a forward to.
pub async fn behind_forward(source: &Source, closed: &str) -> Result<Option<String>, MirrorFault> {
    let (listed, closed) = (list(source).await?, sockets_of([closed.to_owned()]).await);
    if sockets_of(listed.iter().flat_map(clients_of)).await.iter().any(|it| closed.contains(it)) {
        return Ok(None);
    }
    let answering = answering_ids(source).await?;
    let others = listed.iter().filter(|it| !it.is_learner && !answering.contains(&it.id));
    let probes = probe_all(others.flat_map(clients_of)).await;
    Ok(probes.into_iter().find(|it| it.port == Port::Open).map(|it| it.address))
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
