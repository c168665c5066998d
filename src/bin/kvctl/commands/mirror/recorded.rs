//! The text in a mirror's record that names its source: `ARGUMENTS # members ADDRESS,ADDRESS`.
//!
//! `run` stores the arguments. `fence` adds the members of an etcd, because `promote` may find no member that
//! could list them. To a shell they are a comment.

use distribkv_base::input::address::parse_endpoints;
use distribkv_state::mvcc::Mirror;

const SEPARATOR: &str = " # members ";

pub struct Recorded<'a> {
    /// The arguments of `run` that name the source.
    pub arguments: &'a str,
    members: &'a str,
}

impl<'a> Recorded<'a> {
    pub fn of(mirror: &'a Mirror) -> Self {
        let (arguments, members) = mirror.address.rsplit_once(SEPARATOR).unwrap_or((&mirror.address, ""));
        Self { arguments, members }
    }

    /// The addresses that `run` was given.
    pub fn endpoints(&self) -> Vec<String> {
        addresses_in(self.arguments.split(' ').next().unwrap_or_default().trim_matches('\''))
    }

    pub fn members(&self) -> Vec<String> {
        addresses_in(self.members)
    }

    /// The text with these arguments, and the same members.
    pub fn with_arguments(&self, arguments: &str) -> String {
        if self.members.is_empty() {
            arguments.into()
        } else {
            format!("{arguments}{SEPARATOR}{}", self.members)
        }
    }

    /// The text with the same arguments, and these members.
    pub fn with_members(&self, addresses: &[String]) -> String {
        format!("{}{SEPARATOR}{}", self.arguments, addresses.join(","))
    }
}

/// The addresses in a list of endpoints or URLs. An invalid one, such as a Unix socket, is left out.
pub fn addresses_in(list: &str) -> Vec<String> {
    list.split(',').filter_map(|item| parse_endpoints(&[item]).ok()).flat_map(|it| it.addresses).collect()
}
