//! The text in a mirror's record that names its source: `ARGUMENTS # members CLIENT,peer/PEER,visible/HOST`.
//!
//! `run` stores it, and `fence` renews the members of an etcd, because `promote` may find no member that
//! could list them. To a shell they are a comment. Version 0.4 neither writes nor reads items with a slash.

use std::collections::BTreeSet;
use std::{fmt, fs};

use distribkv_base::input::address::{are_same, parse_endpoints};
use distribkv_state::mvcc::Mirror;

const SEPARATOR: &str = " # members ";

pub struct Recorded<'a> {
    /// The arguments of `run` that name the source.
    pub arguments: &'a str,
    pub members: Members,
}

#[derive(Default)]
pub struct Members {
    pub clients: BTreeSet<String>,
    pub peers: BTreeSet<String>,
    /// `None`: the addresses were not probed, and may all be forwards.
    pub visible: Option<Visible>,
}

/// From where the addresses lead to the members themselves.
#[derive(Debug, PartialEq, Eq)]
pub enum Visible {
    Everywhere,
    OnHost(String),
    Nowhere,
}

impl Visible {
    pub fn only_here() -> Self {
        let name = fs::read_to_string("/proc/sys/kernel/hostname");
        name.map_or(Self::Nowhere, |it| Self::OnHost(it.trim().into()))
    }
}

impl Members {
    /// Whether a running etcd would have an open port among them.
    pub fn are_visible_here(&self) -> bool {
        match &self.visible {
            Some(Visible::Everywhere) => true,
            Some(Visible::Nowhere) => false,
            Some(host) => *host == Visible::only_here(),
            // Version 0.4 records no members for a keyspace of distribKV.
            None => self.clients.is_empty(),
        }
    }
}

impl<'a> Recorded<'a> {
    pub fn of(mirror: &'a Mirror) -> Self {
        let (arguments, items) = mirror.address.rsplit_once(SEPARATOR).unwrap_or((&mirror.address, ""));
        let tagged = |tag: &'static str| items.split(',').filter_map(move |it| it.strip_prefix(tag));
        let visible = tagged("visible/").next().map(|host| match host {
            "*" => Visible::Everywhere,
            "-" => Visible::Nowhere,
            host => Visible::OnHost(host.into()),
        });
        let clients = addresses_in(items).into_iter().collect();
        let peers = tagged("peer/").flat_map(addresses_in).collect();
        Self { arguments, members: Members { clients, peers, visible } }
    }

    /// The addresses that `run` was given.
    pub fn endpoints(&self) -> Vec<String> {
        addresses_in(self.arguments.split(' ').next().unwrap_or_default().trim_matches('\''))
    }
}

impl fmt::Display for Recorded<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Members { clients, peers, visible } = &self.members;
        let mut items = Vec::from_iter(clients.iter().cloned());
        items.extend(peers.iter().map(|it| format!("peer/{it}")));
        items.extend(visible.as_ref().map(|it| match it {
            Visible::Everywhere => "visible/*".into(),
            Visible::Nowhere => "visible/-".into(),
            Visible::OnHost(host) => format!("visible/{host}"),
        }));
        write!(f, "{}{SEPARATOR}{}", self.arguments, items.join(","))
    }
}

/// The address that a command with these arguments connects to in place of this one.
pub fn dialed(arguments: &str, address: &str) -> String {
    let pairs = arguments.rsplit_once(" --source-connect-to ").unwrap_or_default().1.trim_matches('\'');
    let mut pairs = pairs.split(',').filter_map(|pair| pair.split_once('='));
    let pair = pairs.rfind(|(node, _)| addresses_in(node).iter().any(|it| are_same(it, address)));
    pair.and_then(|(_, target)| addresses_in(target).pop()).unwrap_or_else(|| address.into())
}

/// The addresses in a list of endpoints or URLs. An invalid one, such as a Unix socket, is left out.
pub fn addresses_in(list: &str) -> Vec<String> {
    list.split(',').filter_map(|item| parse_endpoints(&[item]).ok()).flat_map(|it| it.addresses).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forward_takes_the_place_of_its_node() {
        let arguments = "a:1,b:1,c:1 --source-connect-to 'a:1=localhost:2, b:1=[::1]:3'";
        assert_eq!(["a:1", "b:1", "c:1"].map(|it| dialed(arguments, it)), ["localhost:2", "[::1]:3", "c:1"]);
    }

    #[test]
    fn the_members_of_version_0_4_or_of_another_host_prove_no_stop() {
        for (items, are_visible) in [
            ("", false),
            (",visible/-", false),
            (",visible/another host", false),
            (",peer/a:2,visible/*", true),
        ] {
            let mirror = Mirror { address: format!("a:1 # members a:1{items}"), ..Mirror::default() };
            let recorded = Recorded::of(&mirror);
            assert_eq!(recorded.to_string(), mirror.address);
            assert_eq!(recorded.members.are_visible_here(), are_visible, "{items}");
        }
    }
}
