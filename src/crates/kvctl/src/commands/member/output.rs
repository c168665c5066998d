//! The texts and the JSON of `kvctl member`.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use distribkv_base::input::text::shell_word;
use distribkv_base::size::Size;
use distribkv_client::wire::v1::MemberInfo;
use distribkv_client::wire::v1::member_info::State;
use serde_json::{Value, json};

use crate::shared::escape::escape;
use crate::shared::table::Table;

/// The samples of which a rate is the mean.
const SAMPLES_MAX: usize = 10;

/// The recent byte counts of each member.
#[derive(Default)]
pub struct Rates(BTreeMap<u32, VecDeque<(Instant, u64)>>);

impl Rates {
    pub fn sample(&mut self, members: &[MemberInfo], now: Instant) {
        for member in members.iter().filter(|member| member.started) {
            let samples = self.0.entry(member.node_id).or_default();
            // A restarted node reports nothing until its copy resumes, and that step is no transfer.
            if samples.back().is_some_and(|(_, last)| *last == 0 || *last > member.bytes_done) {
                samples.clear();
            }
            samples.push_back((now, member.bytes_done));
            samples.drain(..samples.len().saturating_sub(SAMPLES_MAX));
        }
    }

    /// The bytes per second of a member that fetches data, and the seconds left.
    fn of(&self, member: &MemberInfo) -> Option<(u64, u64)> {
        if !is_fetching(member) {
            return None;
        }
        let samples = self.0.get(&member.node_id)?;
        let (first, last) = (samples.front()?, samples.back()?);
        let millis = u64::try_from((last.0 - first.0).as_millis()).ok()?;
        let rate = last.1.saturating_sub(first.1).saturating_mul(1000).checked_div(millis)?;
        (rate > 0).then(|| (rate, (member.bytes_total - member.bytes_done).div_ceil(rate)))
    }
}

pub fn is_fetching(member: &MemberInfo) -> bool {
    member.replicas_behind > 0 && member.bytes_done < member.bytes_total
}

pub fn name_of(member: &MemberInfo) -> String {
    match member.name.as_str() {
        "" => format!("member {}", member.node_id),
        name => format!("member {} ({})", member.node_id, escape(name.as_bytes())),
    }
}

fn state_of(member: &MemberInfo) -> String {
    if member.started { member.state().as_str_name().to_lowercase() } else { "unstarted".into() }
}

/// What a member does or waits for, if anything.
fn detail_of(member: &MemberInfo, rates: &Rates) -> String {
    let activity = if !member.started && !member.link_error.is_empty() {
        format!("waits for the start of its node; no link: {}", escape(member.link_error.as_bytes()))
    } else if !member.started {
        "waits for the start of its node".to_owned()
    } else if !member.link_error.is_empty() {
        format!("unreachable: {}", escape(member.link_error.as_bytes()))
    } else if is_fetching(member) {
        let rate = rates.of(member).map(|(rate, left)| format!(", {}/s, {left} s left", Size(rate)));
        format!("{:#} of {:#}{}", Size(member.bytes_done), Size(member.bytes_total), rate.unwrap_or_default())
    } else if member.replicas_behind > 0 {
        format!("{} replicas are catching up", member.replicas_behind)
    } else if let Some(url) = member.previous_urls.first() {
        format!("still at {}: restart it at its new address", escape(url.as_bytes()))
    } else {
        String::new()
    };
    let replaces = (member.replaces != 0).then(|| format!("replaces member {}", member.replaces));
    let parts: Vec<_> = Some(activity).filter(|text| !text.is_empty()).into_iter().chain(replaces).collect();
    parts.join(", ")
}

pub fn line_of(member: &MemberInfo, rates: &Rates) -> String {
    let line = format!("{} is {}: {}", name_of(member), state_of(member), detail_of(member, rates));
    line.trim_end_matches([':', ' ']).to_owned()
}

pub fn table_of(members: &[MemberInfo], rates: &Rates) -> String {
    let mut table = Table::new(&["ID", "NAME", "STATE", "PEER URLS", "CLIENT URLS", "DETAIL"]);
    let cell = |text: String| if text.is_empty() { "-".to_owned() } else { escape(text.as_bytes()) };
    for member in members {
        let texts =
            [member.name.clone(), state_of(member), member.peer_urls.join(","), member.client_urls.join(",")];
        let cells = std::iter::once(member.node_id.to_string()).chain(texts.map(cell));
        table.row(cells.chain([detail_of(member, rates)]).collect());
    }
    table.render()
}

pub fn json_of(member: &MemberInfo, rates: &Rates) -> Value {
    let (rate, left) = rates.of(member).unzip();
    json!({
        "node": member.node_id, "name": member.name, "state": state_of(member), "started": member.started,
        "peer_urls": member.peer_urls, "client_urls": member.client_urls,
        "previous_urls": member.previous_urls,
        "replaces": (member.replaces != 0).then_some(member.replaces),
        "link_error": Some(&member.link_error).filter(|error| !error.is_empty()),
        "replicas_behind": member.replicas_behind, "bytes_done": member.bytes_done,
        "bytes_total": member.bytes_total, "bytes_per_s": rate, "seconds_left": left,
    })
}

/// The command that starts a new member. It names all voters, because some may be down.
pub fn start_command(new: &MemberInfo, urls: &str, zone: &str, all: &[MemberInfo]) -> String {
    let voters = all.iter().filter(|it| it.state() == State::Voter);
    let contacts =
        voters.filter_map(|it| it.peer_urls.first()?.rsplit("://").next()).collect::<Vec<_>>().join(",");
    let listeners = listener_flags(urls, all).unwrap_or_default();
    let [name, contacts, urls] = [&new.name, &contacts, urls].map(shell_word);
    let zone = if zone.is_empty() { String::new() } else { format!(" --zone={}", shell_word(zone)) };
    format!("kvserver --name={name}{zone} --join={contacts} --initial-advertise-peer-urls={urls}{listeners}")
}

/// The listeners of a new member, if the others serve clients and peers on separate ports.
fn listener_flags(urls: &str, all: &[MemberInfo]) -> Option<String> {
    let own = urls.split(',').next()?;
    let (_, host, port) = parts_of(own)?;
    let (peer_scheme, _) = own
        .split_once("://")
        .or_else(|| all.first()?.peer_urls.first()?.split_once("://"))
        .unwrap_or(("http", ""));
    let mut ports = all.iter().filter_map(|other| {
        let (scheme, _, for_clients) = other.client_urls.iter().find_map(|url| parts_of(url))?;
        let (.., for_peers) = parts_of(other.peer_urls.first()?)?;
        Some((scheme, i32::from(for_clients) - i32::from(for_peers)))
    });
    // The same distance between the two ports also suits several nodes on one host.
    let (scheme, distance) = ports.find(|(_, distance)| *distance != 0)?;
    let client_port = u16::try_from(i32::from(port) + distance).ok()?;
    let (peers, clients) =
        (format!("{peer_scheme}://{host}:{port}"), format!("{scheme}://{host}:{client_port}"));
    let (peers, clients) = (shell_word(&peers), shell_word(&clients));
    Some(format!(
        " --listen-peer-urls={peers} --listen-client-urls={clients} --advertise-client-urls={clients}"
    ))
}

/// The scheme, the host and the port of a URL or an address.
fn parts_of(url: &str) -> Option<(&str, &str, u16)> {
    let (scheme, address) = url.split_once("://").unwrap_or(("http", url));
    let (host, port) = address.trim_end_matches('/').rsplit_once(':')?;
    if scheme.starts_with("http") { Some((scheme, host, port.parse().ok()?)) } else { None }
}
