//! Binds the listeners of a node.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use distribkv::host::exit::Exit;
use distribkv::host::start::setup::Setup;
use distribkv::host::start::url::Place;
use distribkv_base::input::address::host_and_port;
use distribkv_edge::connection::accept::{BindError, Listeners, bind, bind_unix};
use distribkv_edge::scope::port::{Port, Role};

/// The listeners of all cores.
pub struct Bound {
    cores: usize,
    /// By their positions in the settings.
    listeners: BTreeMap<usize, (Port, Listeners)>,
}

impl Bound {
    pub fn new(cores: usize) -> Self {
        Self { cores, listeners: BTreeMap::new() }
    }

    /// Binds those that are not bound yet. A Unix socket is a file, which may be in the new data directory.
    pub fn bind(&mut self, setup: &Setup, may_create_files: bool) -> Result<(), Exit> {
        // `0.0.0.0` stays with IPv4 if another listener has its port on IPv6.
        let has_v6 = |port| {
            let is_v6 = |address: &str| address.starts_with('[') && address.ends_with(&format!(":{port}"));
            setup.listeners.iter().any(|(place, _)| place.address().is_some_and(is_v6))
        };
        for (at, (place, port)) in setup.listeners.iter().enumerate() {
            if !self.listeners.contains_key(&at) && (may_create_files || place.address().is_some()) {
                let bound = listen(place, self.cores, |it| port.role != Role::All && !has_v6(it))?;
                self.listeners.insert(at, (*port, bound));
            }
        }
        Ok(())
    }

    /// Returns the listeners. The port that the kernel chose for clients replaces port 0 in the advertised
    /// URLs.
    pub fn advertise(self, setup: &mut Setup) -> Vec<(Port, Listeners)> {
        let mut for_clients = self.listeners.values().take_while(|(port, _)| port.role == Role::Clients);
        if let Some(address) = for_clients.find_map(|(_, listeners)| listeners.addresses.first()) {
            let first = setup.listeners.iter().find_map(|(place, _)| place.address());
            if first.is_some_and(|it| it.ends_with(":0")) {
                setup.settings.node.listen = Some(address.to_string());
            }
            let of_members = setup.members.iter_mut().flatten().map(|member| &mut member.client_urls);
            for url in of_members.chain(&mut setup.own.client_urls).flatten() {
                if let Some(host) = url.strip_suffix(":0").filter(|host| host.starts_with("http")) {
                    *url = format!("{host}:{}", address.port());
                }
            }
        }
        self.listeners.into_values().collect()
    }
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
