//! Binds the listeners of a node.

use std::io::ErrorKind;

use distribkv::host::exit::Exit;
use distribkv_base::input::address::host_and_port;
use distribkv_edge::connection::accept::{BindError, Listeners, bind, bind_unix};
use distribkv_edge::connection::port::{Port, Role};
use distribkv_shard::config::Settings;

use crate::etcd_settings::{Place, Topology};

/// Binds all of them. The port that the kernel chose for clients replaces port 0 in the advertised URLs.
pub fn bind_all(
    settings: &mut Settings,
    topology: &mut Topology,
    cores: usize,
) -> Result<Vec<(Port, Listeners)>, Exit> {
    // `0.0.0.0` stays with IPv4 if another listener has its port on IPv6.
    let has_v6 = |port| {
        let is_v6 = |address: &str| address.starts_with('[') && address.ends_with(&format!(":{port}"));
        topology.listeners.iter().any(|(place, _)| matches!(place, Place::Tcp(it) if is_v6(it)))
    };
    let bound = topology.listeners.iter().map(|(place, port)| {
        Ok((*port, listen(place, cores, |number| port.role != Role::All && !has_v6(number))?))
    });
    let bound = bound.collect::<Result<Vec<_>, Exit>>()?;
    let mut for_clients = bound.iter().take_while(|(port, _)| port.role == Role::Clients);
    if let Some(address) = for_clients.find_map(|(_, listeners)| listeners.addresses.first()) {
        settings.node.listen.get_or_insert_with(|| address.to_string());
        let of_members = topology.members.iter_mut().flatten().map(|member| &mut member.client_urls);
        for url in of_members.chain(&mut topology.own.client_urls).flatten() {
            if let Some(host) = url.strip_suffix(":0").filter(|host| host.starts_with("http")) {
                *url = format!("{host}:{}", address.port());
            }
        }
    }
    Ok(bound)
}

fn listen(place: &Place, cores: usize, takes_v6: impl Fn(u16) -> bool) -> Result<Listeners, Exit> {
    let address = match place {
        Place::Tcp(address) => address,
        Place::Unix(path) => {
            return bind_unix(path, cores).map_err(|source| match source.kind() {
                ErrorKind::AddrInUse => Exit::AddressInUse(path.display().to_string()),
                _ => Exit::Io { what: format!("listening on {}", path.display()), source },
            });
        }
    };
    let (host, port) = host_and_port(address).expect("validated to be host:port");
    // In etcd's URLs this address includes IPv6, if the host has it.
    if host == "0.0.0.0"
        && takes_v6(port)
        && let Ok(both) = bind("::", port, cores)
    {
        return Ok(both);
    }
    bind(host, port, cores).map_err(|error| match error {
        BindError::InUse(address) => Exit::AddressInUse(address.to_string()),
        BindError::Resolve { source, .. } | BindError::Io { source, .. } => {
            Exit::Io { what: format!("listening on {address}"), source }
        }
    })
}
